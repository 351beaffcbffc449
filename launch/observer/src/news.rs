//! Events in words, for the output of a peer, `murmur watch`, the page of `murmur web` and the demo.

use coordinatorless::chain::trace_proof::describe_difference;

use super::events::Event;
use crate::output::{Bytes, Progress, count, thousands};
use crate::validators::KEEPS_ITS_VOTE;

/// Returns an event as a line of output, or `None` if the event is routine. `last_round` is the last round of the run, if it has one. `progress` is the
/// output for which the line is meant: it may have colours.
pub fn event_line(event: &Event, last_round: Option<u64>, progress: &Progress) -> Option<String> {
    let Event::RoundDecided {
        round,
        contributors,
        tokens,
        loss,
        round_secs,
        bytes_sent,
        ..
    } = event
    else {
        return news(event).map(|text| progress.note_line(&text));
    };
    let last = last_round.map_or(String::new(), |last| format!("/{last}"));
    // A round without counted work has no loss.
    let loss = match tokens {
        0 => "-".to_owned(),
        _ => format!("{loss:.4}"),
    };
    let rest = format!(
        "{:>9} tokens  {:<8}  {round_secs:>5.1} s  {:>9} sent",
        thousands(*tokens),
        count(contributors.len() as u64, "peer"),
        Bytes(*bytes_sent).to_string()
    );
    Some(format!(
        "round {}  loss {}  {}",
        progress.paint("1", &format!("{round:>4}{last}")),
        progress.paint("36", &loss),
        progress.paint("2", &rest)
    ))
}

/// Returns what happened, in one sentence, or `None` if the event is routine. The sentence may contain control characters from other peers.
pub fn news(event: &Event) -> Option<String> {
    let text = match event {
        Event::Started { .. } => "this peer started".to_owned(),
        Event::Stopped { reason } => format!("this peer stopped: {reason}"),
        Event::Warning { text } | Event::WorkLost { text, .. } => text.clone(),
        Event::Health(health) => health.text.clone(),
        Event::MemberJoined { peer, round, .. } => format!("{} became a member in round {round}", peer.short()),
        Event::MemberLeft { peer, .. } => format!("{} left the run", peer.short()),
        Event::MemberEvicted { peer, round, reason } => format!(
            "{} {reason} and is no longer a member from round {} on",
            peer.short(),
            round + 1
        ),
        Event::Regrouped { survivors, .. } => format!(
            "too few members were left to decide; the run continues with {}",
            count(survivors.len() as u64, "member")
        ),
        Event::Resynced {
            from_round, to_round, ..
        } if to_round > from_round => format!("this peer caught up with rounds {from_round} to {to_round}"),
        Event::Speed {
            member, gflops: None, ..
        } => format!(
            "{} missed a speed test; in a run without validators, its bonus for staying does not grow until it passes one",
            member.short()
        ),
        Event::DoubleVote { member, round } => format!(
            "{} voted twice in round {round}, as two processes with one key do; unless it is a validator, its votes do not count until new work has earned them again",
            member.short()
        ),
        Event::Slashed {
            member,
            points,
            evidence,
            ..
        } => {
            let (member, points) = (member.short(), count(*points, "point"));
            match evidence.strip_suffix(KEEPS_ITS_VOTE) {
                Some(evidence) => {
                    format!("{member} was convicted of cheating {evidence}; it loses {points}{KEEPS_ITS_VOTE}")
                }
                None => format!("{member} was banned for cheating {evidence}; it loses {points}"),
            }
        }
        Event::Unpaid {
            member,
            points,
            finding,
            round,
        } if finding == "unclear" => format!(
            "{} is not paid {}, because the validators' audits of its work keep ending unclear, last in round {round}. If it is honest, `murmur doctor` checks its device",
            member.short(),
            count(*points, "point")
        ),
        Event::Unpaid {
            member,
            points: 0,
            finding,
            round,
        } => {
            format!(
                "{} did not show its auditors {}, as after a crash",
                member.short(),
                withheld(finding, *round)?
            )
        }
        Event::Unpaid {
            member,
            points,
            finding,
            round,
        } => format!(
            "{} did not show its auditors {}, and is not paid {}",
            member.short(),
            withheld(finding, *round)?,
            count(*points, "point")
        ),
        Event::Audit {
            round,
            auditor,
            member,
            verdict,
            rel_l2,
            steps_agree,
            ..
        } => {
            let (auditor, member) = (auditor.short(), member.short());
            if verdict == "mismatch" {
                let from = steps_agree.map_or(String::new(), |step| format!("; {}", describe_difference(step)));
                format!(
                    "{auditor} recomputed round {round} of {member}, and the result differs by {rel_l2:.3}, which rounding does not explain{from}"
                )
            } else {
                format!("{member} did not show {auditor} {}", withheld(verdict, *round)?)
            }
        }
        _ => return None,
    };
    Some(text)
}

/// Returns what a member did not show its auditors, or `None` if an audit found something else.
fn withheld(finding: &str, round: u64) -> Option<String> {
    match finding {
        "not_opened" => Some(format!("the data of round {round}")),
        "trace_withheld" => Some(format!("the training steps of round {round}, or showed wrong ones")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coordinatorless::types::{Hash, PeerId};

    use super::*;

    const MEMBER: PeerId = PeerId([7; 32]);

    fn round_decided(tokens: u64) -> Event {
        Event::RoundDecided {
            round: 43,
            branch: 0,
            record: Hash::default(),
            model_root: Hash::default(),
            contributors: vec![MEMBER; 3],
            tokens_by: BTreeMap::new(),
            tokens,
            loss: 2.107,
            train_secs: 15.0,
            exchange_secs: 1.0,
            agree_secs: 1.0,
            round_secs: 21.4,
            utilisation: 0.7,
            bytes_sent: 62_100,
            bytes_received: 0,
        }
    }

    #[test]
    fn a_round_is_one_line_and_has_no_loss_without_counted_work() {
        let line = |tokens, last_round| event_line(&round_decided(tokens), last_round, &Progress::default()).unwrap();
        assert_eq!(
            line(61_440, None),
            "round   43  loss 2.1070     61,440 tokens  3 peers    21.4 s    62.1 kB sent"
        );
        assert!(line(61_440, Some(60)).starts_with("round   43/60  loss 2.1070  "));
        assert!(line(0, None).starts_with("round   43  loss -  "));
    }

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        let text = "the log of a stranger: \u{1b}[2J\nround 9".to_owned();
        let line = event_line(&Event::Warning { text }, None, &Progress::default());
        assert_eq!(
            line.as_deref(),
            Some("      the log of a stranger: \u{fffd}[2J\u{fffd}round 9")
        );
        assert_eq!(event_line(&Event::Other, None, &Progress::default()), None);
    }

    #[test]
    fn a_convicted_validator_is_not_called_banned() {
        let [member, validator] = ["", KEEPS_ITS_VOTE].map(|end| {
            let (member, points, round) = (MEMBER, 2, 5);
            let evidence = format!("in round 5: its work differs{end}");
            news(&Event::Slashed {
                member,
                points,
                evidence,
                round,
            })
            .unwrap()
        });
        assert!(member.ends_with("was banned for cheating in round 5: its work differs; it loses 2 points"));
        assert!(!validator.contains("banned") && validator.contains("2 points. A validator keeps its vote"));
    }

    #[test]
    fn an_unpaid_member_and_its_auditors_read_what_was_missing() {
        let unpaid = |finding: &str| {
            let finding = finding.to_owned();
            let (member, points, round) = (MEMBER, 1, 5);
            news(&Event::Unpaid {
                member,
                points,
                finding,
                round,
            })
        };
        assert_eq!(
            unpaid("not_opened").as_deref(),
            Some("0707070707 did not show its auditors the data of round 5, and is not paid 1 point")
        );
        assert!(unpaid("unclear").is_some_and(|text| text.contains("keep ending unclear, last in round 5")));
        assert!(unpaid("trace_withheld").is_some_and(|text| text.contains("the training steps of round 5")));
    }
}
