//! The facts that a public page shows to its visitors.
//!
//! A peer's own sentences may name its paths, its servers and its files, and its troubles are not the run's. So visitors get
//! none of them, but only the run's facts, and sentences that are made from those.

use serde_json::{Value, json};

use super::headline::{Headline, Mood};
use crate::amendments::AmendmentEvent;
use crate::events::{Diagnosed, Event};
use crate::health::Cause;
use crate::peer_view::{Activity, PeerView};

const NOT_LIVE: &str = "This page is not live at the moment, so the run may be further.";

/// Says what the run does.
pub fn headline(peer: &PeerView) -> Headline {
    let health = peer
        .status
        .clone()
        .and_then(|status| Diagnosed::of(status, &peer.dir).health);
    let (state, text) = of_cause(peer, health.map(|health| health.cause));
    Headline { state, text }
}

fn of_cause(peer: &PeerView, cause: Option<Cause>) -> (Mood, String) {
    if let Some(ended) = &peer.ended {
        let mood = if ended.ruin.is_some() { Mood::Bad } else { Mood::Ended };
        return (mood, ended.of_run_in_words());
    }
    let outlook = peer.outlook.as_ref().filter(|_| peer.activity() == Activity::Running);
    if let Some(gathered) = outlook.and_then(|outlook| outlook.gathered) {
        return (Mood::Waiting, gathered.in_words());
    }
    let margins = outlook.and_then(|outlook| outlook.margins);
    let lacks_validators = margins.is_some_and(|margins| margins.spare_validators < 0);
    let (mood, text) = match cause {
        Some(Cause::Ruined) => (
            Mood::Bad,
            "Training is complete, but the model is ruined. Do not use it.",
        ),
        _ if peer.outlook.as_ref().is_some_and(|outlook| outlook.has_ended) => (Mood::Ended, "The run has ended."),
        _ if peer.trained_round().is_some() && outlook.is_none() => (Mood::Ended, "Training is complete."),
        _ if peer.trained_round().is_some() => (
            Mood::Ended,
            "Training is complete, and the members make the points final.",
        ),
        _ if outlook.is_none() => (Mood::Stopped, NOT_LIVE),
        Some(Cause::RepairFailed) => (
            Mood::Bad,
            "The run has paused, because two attempts to repair its model have failed.",
        ),
        // A peer that has just started has heard nobody yet.
        Some(Cause::Alone | Cause::Stalled) if lacks_validators => {
            (Mood::Waiting, "The run waits for its validators. No point is lost.")
        }
        _ if peer.amendments.paused => (Mood::Waiting, "The members have paused the run."),
        Some(Cause::Alone) if peer.status.as_ref().is_some_and(|status| status.members.len() == 1) => (
            Mood::Waiting,
            "The host of this page trains alone, because no other member answers.",
        ),
        Some(Cause::Alone) => (Mood::Stopped, NOT_LIVE),
        Some(Cause::Stalled) => (Mood::Waiting, "The run waits, because too few of its members answer."),
        Some(Cause::LossExploded) => (Mood::Bad, "The run trains, but the model's loss has exploded."),
        Some(Cause::WorseThanStart) => (Mood::Bad, "The run trains, but the model is worse than at its start."),
        Some(Cause::NoSpareValidator) => (Mood::Waiting, "The run trains. It stops if one more validator fails."),
        _ => (Mood::Healthy, "The run trains."),
    };
    (mood, text.to_owned())
}

/// Whether an event tells of the run, and not of this peer's vote.
pub fn is_news(event: &AmendmentEvent) -> bool {
    matches!(
        event,
        AmendmentEvent::Opened(_) | AmendmentEvent::Passed(_) | AmendmentEvent::Closed { .. }
    )
}

/// Returns an event in words, if it tells of the run and not of this computer.
pub fn news(event: &Event) -> Option<String> {
    match event {
        Event::MemberJoined { .. }
        | Event::MemberEvicted { .. }
        | Event::MemberLeft { .. }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::example_status;
    use crate::outlook::{Gathered, Outlook};
    use crate::validators::Margins;

    fn running(outlook: Outlook) -> PeerView {
        PeerView {
            status: Some(example_status()),
            is_live: true,
            outlook: Some(outlook),
            ..PeerView::default()
        }
    }

    #[test]
    fn visitors_read_the_state_of_the_run_and_not_that_of_its_host() {
        let training = running(Outlook::default());
        for cause in [
            Cause::Healthy,
            Cause::DiskFull,
            Cause::NotCounted,
            Cause::TextMissing,
            Cause::Removed,
        ] {
            assert_eq!(
                of_cause(&training, Some(cause)),
                (Mood::Healthy, "The run trains.".to_owned())
            );
        }
        let stopped = PeerView {
            is_live: false,
            ..training
        };
        assert_eq!(of_cause(&stopped, None).1, NOT_LIVE);
        let gathering = running(Outlook {
            gathered: Some(Gathered { wanted: 4, ready: 1 }),
            ..Outlook::default()
        });
        assert!(of_cause(&gathering, None).1.contains("has 1 so far"));
        let margins = Some(Margins {
            spare_validators: -1,
            audit_backlog: 0,
            statement_age_rounds: 0,
        });
        let waiting = running(Outlook {
            margins,
            ..Outlook::default()
        });
        assert!(
            of_cause(&waiting, Some(Cause::Stalled))
                .1
                .contains("waits for its validators")
        );
    }

    #[test]
    fn an_ended_run_is_no_crashed_one_and_a_ruined_model_gets_no_commands() {
        for (ruin, mood, steps) in [(None, Mood::Ended, 2), (Some("The model is ruined."), Mood::Bad, 0)] {
            let ended = json!({
                "ev": "run_ended", "round": 9, "trained_round": 7, "tokens": 3800, "points": 5, "unproven_points": 1,
                "contested": false, "model_root": "0".repeat(64), "ruin": ruin,
            });
            let peer = PeerView {
                ended: serde_json::from_value(ended).unwrap(),
                is_live: false,
                ..running(Outlook {
                    model_tokens: 3800,
                    end_tokens: Some(1),
                    ..Outlook::default()
                })
            };
            let (Headline { state, text }, (own, _)) = (headline(&peer), peer.headline(0.0));
            assert_eq!((state, peer.next_steps().len()), (mood, steps));
            assert!(!text.contains("peer") && own.contains("5 final points"), "{text}");
            for text in [text, own] {
                assert!(
                    text.starts_with("The run has ended after 3,800 tokens in 7 rounds."),
                    "{text}"
                );
                assert_eq!(text.contains("Do not use it"), ruin.is_some());
            }
            assert_eq!(peer.outlook.unwrap().progress(0.0).unwrap(), "100%, with 3,800 tokens");
        }
    }
}
