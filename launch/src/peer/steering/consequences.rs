//! Says what follows from an amendment without being named in it.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::{SteeringConfig, keys};
use coordinatorless::types::PeerId;
use observer::output::count;
use observer::validators::tolerance;
use trainer::codec::AnyCodec;
use trainer::config::{OptimizerKind, ScheduleShape, TrainingConfig};
use trainer::optimizer::learning_rate;

use super::mix_change;
use crate::ids::known_ids;
use crate::peer::settings::Settings;
use crate::run_file::codec_of;
use crate::trainer_config::trainer_of;

pub const ENDS_THE_RUN: &str = "so the run ends for good as soon as this passes";
const K: &str = "training.compression.k";

/// An amendment to the run at `chain`, with the settings before and after it.
pub struct Change<'a> {
    pub chain: &'a ChainState,
    pub amendment: &'a Amendment,
    pub old: &'a RunConfig,
    pub new: &'a RunConfig,
}

impl Change<'_> {
    /// Returns one line for each consequence.
    pub fn consequences(&self) -> Result<Vec<String>> {
        let (old, new) = (trainer_of(self.old)?.1, trainer_of(self.new)?.1);
        let mut lines = self.for_training(&old, &new);
        lines.extend(self.for_updates());
        lines.extend(self.amendment.set.iter().filter_map(|(key, _)| {
            let (is_idle, why) = self.obstacle(key, &new)?;
            is_idle.then(|| format!("but {key} has no effect, because {why}"))
        }));
        lines.extend(mix_change::consequences(
            self.chain,
            &self.amendment.set,
            self.old,
            self.new,
        ));
        lines.extend(self.for_run(&new));
        lines.extend(self.for_members(&self.old.to_typed().steering, &self.new.to_typed().steering));
        lines.extend(self.for_validators());
        if self.amendment.needs_votes_by_hand() && !self.chain.has_validators() {
            lines.push("no peer follows stewards in this: each member must vote with `murmur vote`".to_owned());
        }
        Ok(lines)
    }

    /// The number of the next round, without those of pauses.
    fn round(&self) -> u64 {
        self.chain.charter.training_round(self.chain.agreed.round.next())
    }

    /// The number of members for which the next round is made.
    fn size(&self) -> u64 {
        self.chain.charter.size(self.chain.agreed.round.next())
    }

    /// The tokens in the model after the amendment.
    fn tokens(&self) -> u64 {
        self.amendment
            .restore
            .map_or(self.chain.model_tokens(), |restore| restore.tokens)
    }

    fn for_training(&self, old: &TrainingConfig, new: &TrainingConfig) -> Vec<String> {
        let mut lines = Vec::new();
        let (before, after) = (
            learning_rate(old, self.chain.model_tokens()),
            learning_rate(new, self.tokens()),
        );
        if (before - after).abs() > 0.0 {
            lines.push(format!(
                "so the learning rate goes from {before:.3e} to {after:.3e} now"
            ));
        }
        let mut keys = self.amendment.set.iter().map(|(key, _)| key);
        if keys.any(|key| key.ends_with("outer_lr") || key.starts_with("training.late")) {
            let [before, after] = [old, new].map(|training| training.outer_lr_and_beta(self.round()).0);
            lines.push(format!(
                "so the outer rate, with training.late, goes from {before:.3} to {after:.3} now"
            ));
        }
        if self.new.to_typed().scale.first_momentum > 0.0 && new.optimizer.momentum > old.optimizer.momentum {
            lines.push(
                "so each round also follows the last update for longer (training.scale.first_momentum), which can harm the model"
                    .to_owned(),
            );
        }
        let [before, after] = [self.old, self.new].map(|config| config.to_typed().mix.batch_sequences());
        if before != after {
            lines.push(format!(
                "so a step takes about {:.2} times as long; members take as many steps as fit into timing.train_secs = {}",
                after as f64 / before as f64,
                self.new.timing.train_secs
            ));
        }
        lines
    }

    /// Returns the k that `config` plans for the next round, and the settings that the run's size makes of it.
    fn next_round(&self, config: &RunConfig) -> Option<(usize, Settings)> {
        let (model, training) = trainer_of(config).ok()?;
        let codec = codec_of(&model, &training).ok()?;
        let AnyCodec::Sparse(planned) = codec.in_round(&training, self.round()).into_owned() else {
            return None;
        };
        let fixed = [
            ("", planned.k().to_string()),
            ("_last", String::new()),
            ("_rounds", "0".to_owned()),
        ];
        let fixed = config
            .with(&fixed.map(|(end, value)| (format!("{K}{end}"), value)))
            .ok()?;
        Some((planned.k(), Settings::with_members(&fixed, self.size()).ok()?))
    }

    fn for_updates(&self) -> Option<String> {
        let ((_, old), (planned, new)) = (self.next_round(self.old)?, self.next_round(self.new)?);
        let [before, after] = [&old, &new].map(|settings| settings.training.compression.k);
        let limit = match (after < planned, &new.slices) {
            (false, _) => "",
            (true, Some(_)) if new.typed.scale.slice_k > 0 => "; sums by slice allow no more (training.scale.slice_k)",
            (true, Some(_)) => "; sums by slice allow no more (training.scale.slices_from)",
            (true, None) => "; the members' lines allow no more (training.scale.line_mbit)",
        };
        let mut keys = self.amendment.set.iter().map(|(key, _)| key);
        match before == after {
            true => keys
                .any(|key| {
                    key.starts_with(K)
                        || ["line_mbit", "exchange_secs", "slice_k"]
                            .iter()
                            .any(|end| key.ends_with(end))
                })
                .then(|| format!("but updates still hold {after} values of each chunk{limit}")),
            false => Some(format!(
                "so updates go from {before} to {after} values of each chunk now{limit}"
            )),
        }
    }

    /// Returns whether something keeps a setting from acting, and what. `None`: nothing can.
    pub(crate) fn obstacle(&self, key: &str, training: &TrainingConfig) -> Option<(bool, &'static str)> {
        let (kind, schedule, scale) = (training.optimizer.kind, &training.schedule, self.new.to_typed().scale);
        let (is_dense, is_constant) = (
            !training.compression.codec().is_sparse(),
            schedule.shape == ScheduleShape::Constant,
        );
        let is_late = training.late.is_some_and(|late| late.round <= self.round());
        let (membership, members) = (&self.new.membership, self.chain.active().count() as u64);
        let dense = (is_dense, "the run's codec sends all values");
        Some(match key.trim_start_matches("training.") {
            "compression.beta" if is_dense => dense,
            "compression.k" | "compression.k_last" | "compression.k_rounds" | "scale.line_mbit" => dense,
            "scale.exchange_secs" if is_dense => dense,
            "scale.exchange_secs" => (scale.line_mbit == 0.0, "training.scale.line_mbit is 0, so k is fixed"),
            "compression.beta" | "outer_lr" => (is_late, "training.late has replaced it; change that instead"),
            "optimizer.momentum" => (
                ![OptimizerKind::Muon, OptimizerKind::Sgd].contains(&kind),
                "the run trains with AdamW",
            ),
            "optimizer.embedding_eps" | "optimizer.embedding_lr_ratio" if training.lora.is_some() => {
                (true, "the run trains only adapters")
            }
            "optimizer.beta1" | "optimizer.beta2" | "optimizer.eps" | "optimizer.embedding_eps" => {
                (kind == OptimizerKind::Sgd, "the run trains with SGD")
            }
            "schedule.min_ratio" => (is_constant, "the rate is constant"),
            "schedule.total_tokens" => (
                is_constant && self.old.end_tokens() == self.new.end_tokens(),
                "the rate is constant; end_tokens sets the end",
            ),
            "schedule.warmup_tokens" => (
                schedule.shape != ScheduleShape::Cosine
                    && schedule
                        .warmup_tokens
                        .max(trainer_of(self.old).ok()?.1.schedule.warmup_tokens)
                        <= self.tokens(),
                "the warm-up is over",
            ),
            "max_inner_steps" => (
                membership.max_quota == self.old.membership.max_quota,
                "membership.max_quota limits the steps",
            ),
            "membership.round_batches" => (
                membership.round_batches.min(self.old.membership.round_batches)
                    >= membership.max_quota.saturating_mul(members),
                "membership.max_quota limits the steps until more members join",
            ),
            "scale.outer_noise" => (members <= 4, "the run has fewer than five members so far"),
            "scale.slice_k" => (
                scale.slices_from == 0,
                "training.scale.slices_from is 0, so the run sums no slices",
            ),
            "scale.slices_from" => (scale.slices == 0, "the run was created without training.scale.slices"),
            "verification.max_distance" | "verification.trace_bound" => {
                (self.new.verification.audit_permille == 0, "the run has no audits")
            }
            _ => return None,
        })
    }

    fn for_run(&self, training: &TrainingConfig) -> Vec<String> {
        let (mut lines, total) = (Vec::new(), training.schedule.total_tokens);
        if self.new.protocol > self.old.protocol {
            lines.push(
                "so members that have not updated Murmur stop until they have; they keep their points".to_owned(),
            );
        }
        if self.amendment.restore.is_some() {
            let lost = count(self.chain.model_tokens().saturating_sub(self.tokens()), "token");
            lines.push(format!(
                "so the model loses what it has learned from {lost}; all points stay"
            ));
        }
        let is_moved =
            self.old.end_tokens() != self.new.end_tokens() || self.amendment.sets("training.schedule.total_tokens");
        let is_falling = is_moved && training.schedule.shape != ScheduleShape::Constant;
        match self.new.end_tokens() {
            Some(end) if end <= self.tokens() => lines.push(ENDS_THE_RUN.to_owned()),
            Some(end) if is_falling && end < total => lines.push(format!(
                "so the run ends after {} (end_tokens), before its schedule does",
                count(end, "token")
            )),
            end if is_falling && end != Some(total) => lines.push(format!(
                "so the run goes on at its lowest rate after {} (training.schedule.total_tokens)",
                count(total, "token")
            )),
            _ => {}
        }
        lines
    }

    fn for_validators(&self) -> Vec<String> {
        let Some(present) = self
            .chain
            .validators()
            .filter(|_| self.amendment.sets(keys::VALIDATORS))
        else {
            return Vec::new();
        };
        let new = self.new.to_typed().steering.validators;
        let removed = present.ids().filter(|id| !new.contains(id)).collect();
        let groups = [
            (
                present.nominees(self.amendment),
                "each of these must vote yes too, and then keep its peer running at all times",
            ),
            (
                removed,
                "these should keep their peers running for verification.verdict_rounds more rounds, to finish their audits and to sign the contracts over",
            ),
        ];
        let named = groups
            .into_iter()
            .filter(|(ids, _)| !ids.is_empty())
            .map(|(ids, what)| format!("{what}: {}", Vec::from_iter(ids.iter().map(PeerId::short)).join(", ")));
        std::iter::once(format!("so {}", tolerance(new.len())))
            .chain(named)
            .collect()
    }

    fn for_members(&self, old: &SteeringConfig, new: &SteeringConfig) -> Vec<String> {
        let (was_public, is_public) = (old.inviters.is_empty() || old.open, new.inviters.is_empty() || new.open);
        let general = [
            (
                new.open && !was_public,
                "so anybody with the ticket can fetch the model and the text",
            ),
            (
                new.open && !old.open,
                "so the ticket may be posted: strangers take an entry test, and get no vote",
            ),
            (
                old.open && !new.open && is_public,
                "so nobody new can join, because the ticket has been public. To admit guests, name inviters",
            ),
            (
                is_public && !was_public && !new.open,
                "so the run becomes public: anybody can join without a pass, and fetch its model and text. To stay private, keep an inviter",
            ),
            (
                was_public && !is_public,
                "so the run becomes private: new members need a ticket from `murmur invite`",
            ),
            (
                new.stewards.is_empty() && !old.stewards.is_empty(),
                "so nobody is steward: members must vote by hand on every later amendment",
            ),
            (
                new.wait_secs < old.wait_secs.min(60.0),
                "so members have almost no time to object before their peers follow the stewards",
            ),
            (
                new.paused && !old.paused,
                "so nobody trains or earns until an amendment sets paused=false",
            ),
            (
                new.paused && old.paused,
                "the run stays paused; to go on, add --set paused=false",
            ),
            (
                new.barred.contains(&self.amendment.author),
                "so its author is barred from the run",
            ),
        ];
        let mut lines: Vec<String> = general
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, line)| (*line).to_owned())
            .collect();
        let (named, known) = (
            [&new.stewards[..], &new.inviters].concat(),
            known_ids(self.old, Some(self.chain)),
        );
        let (members, others): (Vec<PeerId>, Vec<PeerId>) = new.barred.iter().partition(|id| known.contains(id));
        let inviting = [&new.inviters[..], &new.validators].concat();
        for (ids, except, what) in [
            (&old.stewards, &new.stewards, "so these keys are no longer stewards"),
            (&old.inviters, &inviting, "so these keys can no longer invite"),
            (
                &old.barred,
                &new.barred,
                "so these keys are no longer barred, and can join again",
            ),
            (
                &members,
                &old.barred,
                "so these members are removed, and keep their points",
            ),
            (
                &others,
                &old.barred,
                "so these passes, or keys of no known member, admit nobody any more",
            ),
            (&named, &known, "check these ids, which belong to no known member"),
        ] {
            let ids: Vec<String> = ids
                .iter()
                .filter(|id| !except.contains(id))
                .map(PeerId::short)
                .collect();
            lines.extend((!ids.is_empty()).then(|| format!("{what}: {}", ids.join(", "))));
        }
        lines
    }
}
