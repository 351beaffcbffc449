//! The present state of a run as the page shows it. The sentences are those of the terminal, with short ids, to which the
//! page adds names and roles.
//!
//! Only [`OwnView`], and a few fields that say so, describe the peer that serves the page. Visitors get none of these.

use coordinatorless::config::mix::MAIN;
use coordinatorless::types::{Hash, PeerId, RunId};
use serde::Serialize;

use super::audience::{Admission, Audience};
use super::headline::{Headline, own_headline};
use super::visitors;
use crate::about::About;
use crate::amendments::{Motion, OpenAmendment, PassedAmendment};
use crate::commands::invite::guest_options;
use crate::commands::payout::own::OwnMoney;
use crate::events::{MemberStatus, OwnStatus, Stage, Status, now};
use crate::held_out::HeldOutLosses;
use crate::names::short_ids;
use crate::next_steps::NextStep;
use crate::outlook::Outlook;
use crate::output::count;
use crate::pay::Pay;
use crate::peer_view::PeerView;
use crate::sets::SetStatus;
use crate::validators::tolerance;

/// The part of an update that is always there.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PageView {
    /// Whether the page's audience may get the run's ticket, and see its text.
    pub may_join: bool,
    /// Whether the figures can still change.
    is_live: bool,
    headline: Headline,
    /// Whether newcomers need an invitation.
    pub is_private: bool,
    is_trained: bool,
    /// The options that follow the ticket in a newcomer's command.
    join_options: String,
    status: Option<RunStatus>,
    progress: Option<Progress>,
    about: Option<About>,
    /// The offers of money. Absent for people who cannot earn any.
    pay: Option<Vec<Pay>>,
    /// Says how many further members an open run has room for.
    seats: Option<String>,
    /// Names the validators or the stewards.
    leaders: Option<String>,
    /// Says how the validators are doing.
    margins: Option<String>,
    /// The data sets, if the run has several.
    sets: Vec<SetStatus>,
    /// The first and the latest loss on each data set.
    losses: Option<HeldOutLosses>,
    open: Vec<OpenView>,
    own: Option<OwnView>,
}

/// The fields of a [`Status`] that describe the run.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct RunStatus {
    run: RunId,
    name: String,
    round: u64,
    record: Hash,
    loss: Option<f64>,
    val_loss: Option<f64>,
    tokens: u64,
    tokens_per_sec: f64,
    members: Vec<MemberStatus>,
    ticket: Option<String>,
    updated: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct Progress {
    /// From 0 to 1; absent if the run has no end.
    share: Option<f64>,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct OwnView {
    me: OwnStatus,
    stage: Option<Stage>,
    /// Says who may get the ticket, and what the run asks of this peer.
    advice: String,
    follows: Vec<PeerId>,
    next_steps: Vec<NextStep>,
    /// Says which points are final.
    points: Option<String>,
    /// Says whether the run can do without this peer.
    copies: Option<String>,
    /// For each offer, the sentence about this peer's money, and the command that claims it.
    money: Vec<(String, Option<String>)>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct MotionView {
    id: Hash,
    author: PeerId,
    effects: Vec<String>,
    reason: String,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct OpenView {
    #[serde(flatten)]
    motion: MotionView,
    yes: f64,
    votes: String,
    /// The sentence about this peer's vote, and the command for its user.
    own: Option<(String, Option<String>)>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PassedView {
    #[serde(flatten)]
    motion: MotionView,
    round: u64,
    /// The round to whose model the run went back.
    restored: Option<u64>,
}

impl PageView {
    pub fn of(peer: &PeerView, admission: Admission, audience: Audience, money: &[OwnMoney]) -> Self {
        let (is_owner, may_join) = (audience == Audience::Owner, admission.includes(audience));
        let is_private = admission == Admission::Private;
        // A stopped peer does not know which amendments are still open.
        let open = peer.amendments.open.iter().filter(|_| may_join && peer.is_live);
        let margins = peer.outlook.as_ref().and_then(|outlook| outlook.margins);
        let seats = peer.outlook.as_ref().and_then(|outlook| outlook.standing.seats.clone());
        let is_trained = peer.trained_round().is_some();
        let mut view = Self {
            may_join,
            is_live: peer.is_live,
            headline: if is_owner {
                own_headline(peer)
            } else {
                visitors::headline(peer)
            },
            is_private,
            is_trained,
            join_options: if may_join && !is_private {
                guest_options(&peer.settings)
            } else {
                String::new()
            },
            status: peer
                .status
                .as_ref()
                .map(|status| RunStatus::of(status, peer.shown_round(), may_join)),
            progress: Progress::of(peer),
            about: peer.about.clone(),
            pay: may_join.then(|| Pay::read(&peer.dir)),
            seats: seats.filter(|_| may_join).map(|seats| seats.in_words()),
            leaders: leaders(peer),
            margins: margins.filter(|_| !is_trained).map(|margins| margins.in_words()),
            sets: peer.sets.clone(),
            losses: peer.losses.clone(),
            open: open.map(|open| OpenView::of(open, is_owner.then_some(peer))).collect(),
            own: OwnView::of(peer, money).filter(|_| is_owner),
        };
        if !may_join {
            view.hide_sources();
        }
        view
    }

    fn hide_sources(&mut self) {
        self.sets.clear();
        if let Some(about) = &mut self.about {
            about.file_names.clear();
        }
        if let Some(losses) = &mut self.losses {
            losses.sets.retain(|name, _| name == MAIN);
        }
    }
}

fn leaders(peer: &PeerView) -> Option<String> {
    let validators = Vec::from_iter(peer.about.iter().flat_map(|about| about.roles.validators()));
    let stewards = &peer.amendments.stewards;
    if validators.is_empty() {
        return (!stewards.is_empty()).then(|| format!("The members vote. Stewards: {}.", short_ids(stewards.clone())));
    }
    let survived = tolerance(validators.len());
    Some(format!(
        "Only validators vote: {}. So {survived}.",
        short_ids(validators)
    ))
}

impl RunStatus {
    fn of(status: &Status, round: u64, may_join: bool) -> Self {
        Self {
            run: status.run,
            name: status.name.clone(),
            round,
            record: status.record,
            loss: status.loss,
            val_loss: status.val_loss,
            tokens: status.tokens,
            tokens_per_sec: status.tokens_per_sec,
            members: status.members.clone(),
            ticket: status.ticket.clone().filter(|_| may_join),
            updated: status.updated,
        }
    }
}

impl Progress {
    fn of(peer: &PeerView) -> Option<Self> {
        let (outlook, status) = (peer.outlook.as_ref()?, peer.status.as_ref()?);
        let mut text = match outlook.progress(status.tokens_per_sec) {
            Some(progress) => format!("{progress}."),
            None => "The run has no fixed end.".to_owned(),
        };
        if let discarded @ 1.. = peer.amendments.discarded_tokens {
            text += &format!(" Rollbacks have discarded {}.", count(discarded, "token"));
        }
        let share = |end: u64| (outlook.model_tokens as f64 / end as f64).min(1.0);
        Some(Self {
            share: outlook.end_tokens.map(share),
            text,
        })
    }
}

impl OwnView {
    fn of(peer: &PeerView, money: &[OwnMoney]) -> Option<Self> {
        let status = peer.status.as_ref()?;
        let standing = peer.outlook.iter().map(|outlook| outlook.standing.clone());
        let advice = standing.flat_map(|one| [Some(one.ticket), one.founder, one.validators, one.place]);
        Some(Self {
            me: status.me.clone(),
            stage: status.stage,
            advice: Vec::from_iter(advice.flatten()).join(" "),
            follows: peer.amendments.follows.clone(),
            next_steps: peer.next_steps(),
            points: peer.outlook.as_ref().map(Outlook::points),
            copies: peer.copies(),
            money: money
                .iter()
                .map(|one| (one.words.clone(), one.command.clone()))
                .collect(),
        })
    }
}

impl MotionView {
    fn of(motion: &Motion) -> Self {
        Self {
            id: motion.id,
            author: motion.author,
            effects: motion.effects(),
            reason: motion.reason.clone(),
        }
    }
}

impl OpenView {
    /// `owned` is the peer, if its user reads the page.
    fn of(open: &OpenAmendment, owned: Option<&PeerView>) -> Self {
        Self {
            motion: MotionView::of(&open.motion),
            yes: open.yes,
            votes: open.votes_in_words(),
            own: owned.map(|peer| open.own_part(&peer.dir, now())),
        }
    }
}

impl PassedView {
    pub fn of(passed: &PassedAmendment) -> Self {
        Self {
            motion: MotionView::of(&passed.motion),
            round: passed.round,
            restored: passed.motion.restore.map(|model| model.round),
        }
    }
}
