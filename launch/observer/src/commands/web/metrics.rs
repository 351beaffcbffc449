//! The peer's state in Prometheus' text format.

use std::fmt::Write;

use crate::events::RoundTrained;
use crate::peer_view::PeerView;

/// Returns every number that a graph or an alarm can use, or `None` before the peer has started.
pub fn text(peer: &PeerView, trained: Option<RoundTrained>) -> Option<String> {
    let (status, is_live) = (peer.status.as_ref()?, peer.is_live);
    let margins = peer.outlook.as_ref().and_then(|outlook| outlook.margins);
    let metrics = [
        ("up", "1 while the peer runs", Some(f64::from(is_live))),
        (
            "healthy",
            "1 while the peer works as it should",
            Some(f64::from(status.is_healthy())),
        ),
        (
            "round",
            "last round that is in the peer's model",
            Some(status.round as f64),
        ),
        ("loss", "mean training loss of that round, nats per token", status.loss),
        (
            "held_out_loss",
            "last loss on held-out text, nats per token",
            status.val_loss,
        ),
        (
            "learning_rate",
            "learning rate of the last round that this peer trained",
            trained.map(|round| round.learning_rate),
        ),
        (
            "gradient_norm",
            "mean norm of this peer's gradients in that round, before clipping",
            trained.map(|round| round.gradient_norm),
        ),
        // A stopped peer does not know which amendments are still open.
        (
            "open_amendments",
            "amendments on which the members are voting",
            is_live.then_some(peer.amendments.open.len() as f64),
        ),
        (
            "spare_validators",
            "voting validators that this peer hears beyond a quorum",
            margins.map(|margins| margins.spare_validators as f64),
        ),
        (
            "audit_backlog",
            "overdue audits of the validator that has the most",
            margins.map(|margins| margins.audit_backlog as f64),
        ),
        (
            "statement_age_rounds",
            "rounds since the validators signed their last statement",
            margins.map(|margins| margins.statement_age_rounds as f64),
        ),
        ("tokens", "tokens that the run has counted", Some(status.tokens as f64)),
        ("tokens_per_second", "speed of the run", Some(status.tokens_per_sec)),
        ("members", "members of the run", Some(status.members.len() as f64)),
        ("points", "points of this peer", Some(status.me.points as f64)),
        (
            "sent_bytes",
            "bytes that this peer has sent since its start",
            Some(status.me.upload as f64),
        ),
        (
            "received_bytes",
            "bytes that this peer has received since its start",
            Some(status.me.download as f64),
        ),
        (
            "disk_bytes",
            "size of the peer's directory",
            Some(status.me.disk as f64),
        ),
    ];
    let mut text = String::new();
    for (name, help, value) in metrics {
        if let Some(value) = value {
            // Writing to a string cannot fail.
            let _ = write!(
                text,
                "# HELP murmur_{name} {help}\n# TYPE murmur_{name} gauge\nmurmur_{name} {value}\n"
            );
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::{Status, example_status};
    use crate::outlook::Outlook;
    use crate::validators::Margins;

    #[test]
    fn only_a_run_with_validators_has_their_margins() {
        let served = |margins| {
            let peer = PeerView {
                status: Some(example_status()),
                outlook: Some(Outlook {
                    margins,
                    ..Outlook::default()
                }),
                ..PeerView::default()
            };
            text(&peer, None).unwrap()
        };
        assert!(!served(None).contains("validators"));
        let served = served(Some(Margins {
            spare_validators: -1,
            audit_backlog: 2,
            statement_age_rounds: 3,
        }));
        for line in [
            "murmur_spare_validators -1",
            "murmur_audit_backlog 2",
            "murmur_statement_age_rounds 3",
        ] {
            assert!(served.lines().any(|one| one == line), "{served}");
        }
    }

    #[test]
    fn every_metric_of_the_last_release_is_served() {
        let status = Status {
            loss: Some(2.5),
            val_loss: Some(2.6),
            ..example_status()
        };
        let peer = PeerView {
            status: Some(status),
            is_live: true,
            ..PeerView::default()
        };
        let trained = RoundTrained {
            round: 1,
            learning_rate: 0.01,
            gradient_norm: 1.0,
            max_gradient_norm: None,
        };
        let served = text(&peer, Some(trained)).unwrap();
        for name in include_str!("../../../../tests/surface/metrics.txt").lines() {
            assert!(served.contains(&format!("\n{name} ")), "{name} is missing: {served}");
        }
    }
}
