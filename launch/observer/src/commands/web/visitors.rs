//! What the visitors of a public page learn.
//!
//! A peer's own sentences may name its paths, its servers and its files. So visitors get none of them, but only the run's
//! facts, and sentences that are made from those. The text of a run is for the people who may join it, and so is all that
//! quotes it or names its sources.

use std::path::Path;

use coordinatorless::config::mix::MAIN;
use serde_json::{Value, json};

use crate::amendments::{Amendments, OpenAmendment};
use crate::events::{Diagnosed, Event, Status};
use crate::health::{Cause, Health};
use crate::peer_view::PeerView;

/// Returns what visitors see of a peer. `may_join` says whether they get a ticket.
pub fn view(peer: PeerView, may_join: bool) -> PeerView {
    let mut view = PeerView {
        phase: peer.phase,
        status: peer.status.map(|own| status(own, &peer.dir, may_join)),
        is_live: peer.is_live,
        ended: peer.ended,
        outlook: peer.outlook,
        about: peer.about,
        amendments: amendments(peer.amendments, may_join),
        names: peer.names,
        losses: peer.losses,
        ..PeerView::default()
    };
    if may_join {
        view.sets = peer.sets;
        view.settings.relay = peer.settings.relay;
        return view;
    }
    if let Some(about) = &mut view.about {
        about.file_names.clear();
    }
    if let Some(losses) = &mut view.losses {
        losses.sets.retain(|name, _| name == MAIN);
    }
    view
}

fn status(own: Status, dir: &Path, may_join: bool) -> Status {
    let health = Diagnosed::of(own.clone(), dir).health.map(|diagnosis| Health {
        state: diagnosis.health().state,
        text: in_words(diagnosis.cause).to_owned(),
    });
    Status {
        run: own.run,
        name: own.name,
        branch: own.branch,
        round: own.round,
        record: own.record,
        model_root: own.model_root,
        loss: own.loss,
        val_loss: own.val_loss,
        tokens: own.tokens,
        tokens_per_sec: own.tokens_per_sec,
        members: own.members,
        has_probation: own.has_probation,
        me: own.me,
        ticket: own.ticket.filter(|_| may_join),
        pid: 0,
        addresses: Vec::new(),
        health,
        stage: own.stage,
        updated: own.updated,
    }
}

fn in_words(cause: Cause) -> &'static str {
    match cause {
        Cause::Healthy => "This peer follows the run.",
        Cause::Starting => "This peer is starting, or waits for its next round.",
        Cause::Alone => "This peer hears no other member, so the page may be behind the run.",
        Cause::NotCounted => "This peer's work did not count in the last rounds.",
        Cause::LossExploded => "The model's loss has exploded.",
        Cause::WorseThanStart => "The model is worse than at the run's start.",
        Cause::Ruined => "Training is complete, and the last model is ruined.",
        Cause::RepairFailed => "The run has paused, because two attempts to repair its model have failed.",
        Cause::Stalled => "No round has ended for a long time.",
        Cause::Resting => "This peer rests, so the page may be behind the run.",
        Cause::TextMissing => "This peer cannot get a part of the text.",
        Cause::NoSpareValidator => "The run stops if one more validator fails.",
        _ => "This peer does not work as it should, so the page may be behind the run.",
    }
}

/// An amendment may name the servers and the files of the text, and a peer's refusal may name its paths.
fn amendments(own: Amendments, may_join: bool) -> Amendments {
    let without_refusal = |open| OpenAmendment { refusal: None, ..open };
    let (open, passed) = match may_join {
        true => (own.open.into_iter().map(without_refusal).collect(), own.passed),
        false => (Vec::new(), Vec::new()),
    };
    Amendments { open, passed, ..own }
}

/// Returns an event in words, if it tells of the run and not of this computer.
pub fn news(event: &Event) -> Option<String> {
    match event {
        Event::Stopped { .. } => Some("this peer stopped".to_owned()),
        Event::Started { .. }
        | Event::MemberJoined { .. }
        | Event::MemberEvicted { .. }
        | Event::MemberLeft { .. }
        | Event::Resynced { .. }
        | Event::Regrouped { .. }
        | Event::Audit { .. }
        | Event::Speed { .. }
        | Event::Slashed { .. }
        | Event::Unpaid { .. }
        | Event::DoubleVote { .. } => crate::news::news(event),
        _ => None,
    }
}

/// Returns the balances of `murmur ledger show --json` without the members' payout addresses.
pub fn ledger(mut balances: Value) -> Value {
    let members = balances["members"].as_array_mut().into_iter().flatten();
    for member in members.filter_map(Value::as_object_mut) {
        member.remove("address");
    }
    json!({"round": balances["round"], "issued": balances["issued"], "members": balances["members"]})
}
