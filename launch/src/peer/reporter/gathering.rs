//! Tells the user for whom a run waits, and how far they are.

use std::collections::BTreeMap;

use coordinatorless::node::{Arrival, Caller, Lobby};
use coordinatorless::types::PeerId;
use observer::names::label;
use observer::outlook::Gathered;
use observer::output::Progress;

use crate::peer::waiting::has_keyboard;

/// The most callers that one text names.
const NAMED: usize = 8;

pub struct Gathering {
    lobby: Lobby,
    /// The last line about each caller, after its label.
    told: BTreeMap<PeerId, (String, String)>,
    /// The last numbers of wanted and of ready members.
    awaited: Option<(u32, u32)>,
    /// Whether this peer held round 1 back at the last look.
    was_waiting: bool,
}

impl Gathering {
    pub fn new(lobby: Lobby) -> Self {
        Self {
            lobby,
            told: BTreeMap::new(),
            awaited: None,
            was_waiting: false,
        }
    }

    pub fn gathered(&self) -> Option<Gathered> {
        self.awaited.map(|(wanted, ready)| Gathered { wanted, ready })
    }

    /// Prints what is new. Returns the state of the wait in words; `None` unless the run waits.
    pub fn follow(&mut self, progress: &Progress) -> Option<String> {
        let before = std::mem::replace(&mut self.awaited, self.lobby.awaited());
        let is_founder = self.lobby.is_waiting();
        if std::mem::replace(&mut self.was_waiting, is_founder) && !is_founder {
            progress.note("The wait is over, and round 1 begins.");
        }
        let (wanted, ready) = self.awaited?;
        let mut text = Gathered { wanted, ready }.in_words();
        if before.is_none() {
            progress.note(&match is_founder && has_keyboard() {
                true => format!(
                    "The run starts when {wanted} members are ready, including you. Press Enter to start sooner."
                ),
                false if is_founder => format!("The run starts when {wanted} members are ready, including you."),
                false => format!("{text} Keep this peer running."),
            });
        }
        let callers = self.lobby.callers();
        self.tell(&callers, progress);
        let named = callers
            .iter()
            .filter(|one| !matches!(one.arrival, Arrival::Ready | Arrival::Done))
            .take(NAMED);
        text.extend(named.map(|one| format!(" {} {}.", label(one.id, Some(&one.name)), in_words(one.arrival, 1))));
        Some(text)
    }

    fn tell(&mut self, callers: &[Caller], progress: &Progress) {
        let has_gone = |id: &PeerId, _: &mut _| callers.iter().all(|one| one.id != *id);
        for (_, (label, _)) in self.told.extract_if(.., has_gone) {
            progress.note(&format!("{label} has gone"));
        }
        let lines = callers
            .iter()
            .map(|one| (one.id, (label(one.id, Some(&one.name)), in_words(one.arrival, 25))));
        let news: Vec<_> = lines.filter(|(id, line)| self.told.get(id) != Some(line)).collect();
        for (id, (label, words)) in news.into_iter().take(NAMED) {
            progress.note(&format!("{label} {words}"));
            self.told.insert(id, (label, words));
        }
    }
}

/// Rounds a percentage down to a multiple of `step`.
fn in_words(arrival: Arrival, step: u8) -> String {
    match arrival {
        Arrival::Fetching(Some(percent)) if percent >= step => {
            format!("has downloaded {}% of the model", percent.min(100) / step * step)
        }
        Arrival::Fetching(_) => "is downloading".to_owned(),
        Arrival::Loading => "is loading the model".to_owned(),
        Arrival::Ready | Arrival::Done => "is ready".to_owned(),
        Arrival::Serving => "only serves data, and does not count".to_owned(),
    }
}
