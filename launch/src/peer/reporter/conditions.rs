//! A peer's health as a list of conditions. [`Kind`] ranks them, and [`Conditions::diagnosis`] puts them into words.

use observer::health::{Cause, Diagnosis};

use crate::peer::learning::Trouble;

/// The kinds of conditions, the most important first. The first kind that holds is the headline, and gives the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    DiskFull,
    /// The run waits for members before its first round.
    Gathering,
    StandingBy,
    Removed,
    /// The run needs validators that have lost their logs.
    LostLogs,
    /// The run is paused or has finished training, and too few members answer.
    IdleWithoutQuorum,
    /// Self-repair has paused the run, or the run's last model is ruined.
    Ruined,
    /// The run is paused or has finished training.
    Idle,
    Alone,
    /// An awaited voter runs a release that cannot talk to this one.
    OtherRelease,
    AwaitsVoters,
    /// The members that hold the data of the last records are absent.
    AwaitsUpdates,
    NotCounted,
    TextMissing,
    Stalled,
    BuildsModel,
    /// An open run has not given this peer work yet.
    AwaitsAdmission,
    Starting,
    /// The loss has exploded, or is worse than at the start.
    Diverged,
    /// The run stops if one more validator fails.
    NoSpareValidator,
    /// This peer's branch may yield to another one.
    Contested,
    /// Half of the votes are silent.
    SilentVoters,
    Serving,
    Healthy,
    SilentValidators,
    /// The validators lag with their audits or their statements.
    ValidatorsBehind,
    Straggler,
    SlowRound,
    /// The model learns less than it could, for example because it overfits.
    PoorLearning,
    FewVerdicts,
}

impl Kind {
    /// Whether a condition of this kind is told after a more important `headline`.
    fn follows(self, headline: &Condition) -> bool {
        match self {
            Self::AwaitsVoters => matches!(headline.kind, Self::Alone | Self::OtherRelease),
            Self::AwaitsUpdates => matches!(
                headline.kind,
                Self::Alone | Self::Idle | Self::IdleWithoutQuorum | Self::Ruined
            ),
            Self::Contested | Self::SilentVoters => headline.kind == Self::Alone,
            Self::Straggler | Self::SilentValidators => headline.cause == Cause::Healthy,
            Self::NoSpareValidator => matches!(headline.cause, Cause::Healthy | Cause::Starting | Cause::NotCounted),
            Self::ValidatorsBehind => matches!(headline.cause, Cause::Healthy | Cause::NoSpareValidator),
            Self::SlowRound => matches!(headline.cause, Cause::Healthy | Cause::Starting),
            Self::Diverged | Self::PoorLearning | Self::FewVerdicts => true,
            _ => false,
        }
    }

    pub fn with(self, cause: Cause, text: impl Into<String>) -> Condition {
        Condition {
            kind: self,
            cause,
            text: text.into(),
        }
    }

    /// Returns a condition that leaves the peer healthy.
    pub fn harmless(self, text: impl Into<String>) -> Condition {
        self.with(Cause::Healthy, text)
    }
}

/// One fact about a peer's health, in whole sentences.
#[derive(Clone, Debug)]
pub struct Condition {
    pub kind: Kind,
    pub cause: Cause,
    text: String,
}

/// All conditions that hold at one moment, in any order.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    pub list: Vec<Condition>,
    /// The model's troubles that the list describes. The user hears of each new one.
    pub troubles: Vec<Trouble>,
}

impl Conditions {
    pub fn has(&self, kind: Kind) -> bool {
        self.list.iter().any(|condition| condition.kind == kind)
    }

    pub fn headline(&self) -> Option<Kind> {
        self.list.iter().map(|condition| condition.kind).min()
    }

    /// Whether the headline says why this peer has stopped training.
    pub fn is_idle(&self) -> bool {
        matches!(
            self.headline(),
            Some(Kind::StandingBy | Kind::Removed | Kind::IdleWithoutQuorum | Kind::Ruined | Kind::Idle)
        )
    }

    pub fn diagnosis(&self) -> Diagnosis {
        let mut ranked: Vec<&Condition> = self.list.iter().collect();
        ranked.sort_by_key(|condition| condition.kind);
        let Some((headline, others)) = ranked.split_first() else {
            return Diagnosis {
                cause: Cause::Healthy,
                text: String::new(),
            };
        };
        let remarks = others.iter().filter(|other| other.kind.follows(headline));
        let sentences: Vec<&str> = std::iter::once(headline)
            .chain(remarks)
            .map(|told| told.text.as_str())
            .collect();
        Diagnosis {
            cause: headline.cause,
            text: sentences.join(" "),
        }
    }
}

impl FromIterator<Condition> for Conditions {
    fn from_iter<I: IntoIterator<Item = Condition>>(list: I) -> Self {
        Self {
            list: list.into_iter().collect(),
            troubles: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rank_decides_what_the_user_reads_and_not_the_order_of_the_list() {
        let mut conditions = Conditions::default();
        for (kind, cause, expected) in [
            (Kind::Straggler, Cause::Healthy, "Straggler"),
            (Kind::Healthy, Cause::Healthy, "Healthy Straggler"),
            (Kind::Contested, Cause::Healthy, "Contested Straggler"),
            (Kind::Diverged, Cause::LossExploded, "Diverged"),
            (Kind::Stalled, Cause::Stalled, "Stalled Diverged"),
            (Kind::AwaitsVoters, Cause::Stalled, "AwaitsVoters Diverged"),
            (Kind::OtherRelease, Cause::Stalled, "OtherRelease AwaitsVoters Diverged"),
            (Kind::Alone, Cause::Alone, "Alone AwaitsVoters Diverged Contested"),
            (Kind::Idle, Cause::Healthy, "Idle Diverged Straggler"),
            (
                Kind::AwaitsUpdates,
                Cause::Healthy,
                "Idle AwaitsUpdates Diverged Straggler",
            ),
            (Kind::DiskFull, Cause::DiskFull, "DiskFull Diverged"),
        ] {
            conditions.list.push(kind.with(cause, format!("{kind:?}")));
            let text = expected.to_owned();
            assert_eq!(conditions.diagnosis(), Diagnosis { cause, text });
            conditions.list.reverse();
            assert_eq!(conditions.diagnosis().text, expected);
        }
    }
}
