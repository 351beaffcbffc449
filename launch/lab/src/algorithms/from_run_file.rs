//! Fills in an arm that names a `run_file`, so that the lab trains with the optimizer and the exchange of a real run.

use anyhow::{Context, Result, ensure};
use coordinatorless::config::scale::SCALE;
use murmur::peer::settings::Settings;
use murmur::run_file::RunPlan;
use toml::{Table, Value};
use trainer::config::InnerState;

use super::plan::{Kind, lay_over};
use super::variant::Variant;

/// Replaces an arm's `run_file` by the settings that the run has with so many `workers`. The arm's own values stay.
pub fn expand(arm: &mut Table, workers: u64) -> Result<()> {
    let Some(path) = arm.remove("run_file") else {
        return Ok(());
    };
    let path = path.as_str().context("run_file must be a path in quotes")?;
    let mut expanded =
        arm_of(&RunPlan::load(path.as_ref(), &[])?, workers).with_context(|| format!("run_file {path}"))?;
    lay_over(&mut expanded, arm);
    *arm = expanded;
    Ok(())
}

fn arm_of(plan: &RunPlan, workers: u64) -> Result<Table> {
    let planned = &plan.training;
    ensure!(
        planned.compression.codec().is_sparse(),
        "it does not use the sparse codec; give the arm a `kind` instead"
    );
    let kind = Kind::Sparse {
        optimizer: planned.optimizer.kind,
        carry: planned.optimizer.state == InnerState::Carry,
        accumulator: true,
        k: planned.compression.k,
        k_last: planned.compression.k_last,
        beta: planned.compression.beta,
        outer_lr: planned.outer_lr,
        outer_momentum: planned.outer_momentum,
        rotate: planned.compression.rotate,
        variant: Variant::default(),
    };
    let mut training = Table::try_from(planned)?;
    training.retain(|key, _| ["optimizer", "late"].contains(&key));
    // The table omits the default rule, which is not the lab's default.
    training.insert("rule".to_owned(), Value::try_from(planned.rule)?);
    if let Some(Value::Table(optimizer)) = training.get_mut("optimizer") {
        optimizer.remove("lr");
    }
    let chunk = planned.compression.chunk as i64;
    training.insert("compression".to_owned(), toml::toml! { chunk = chunk }.into());
    training.insert(SCALE.to_owned(), scale_of(plan, workers)?.into());
    Ok(Table::from_iter([
        ("kind".to_owned(), Value::try_from(kind)?),
        ("lrs".to_owned(), vec![planned.optimizer.lr].into()),
        ("training".to_owned(), training.into()),
    ]))
}

/// Returns the table of [`super::many::Many`].
fn scale_of(plan: &RunPlan, workers: u64) -> Result<Table> {
    let settings = Settings::with_members(&plan.draft()?, workers)?;
    let scale = settings.config.training.get(SCALE).and_then(Value::as_table);
    let mut scale = scale.cloned().unwrap_or_default();
    scale.retain(|key, _| ["outer_noise", "first_momentum"].contains(&key));
    let k = settings.training.compression.k;
    if k != plan.training.compression.k {
        scale.insert("k".to_owned(), Value::try_from(k)?);
    }
    if let Some(slices) = &settings.slices {
        scale.insert("sum_k".to_owned(), Value::try_from(slices.sums()[0].k())?);
    }
    Ok(scale)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use trainer::config::AggregationRule;

    use super::*;
    use crate::algorithms::plan::{Arm, Plan, Preset};

    #[test]
    fn an_arm_gets_the_exchange_for_its_workers_and_keeps_its_own_values() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "training.scale = { slices_from = 13, slice_k = 128, sum_k = 2048 }",
        )
        .unwrap();
        let [few, many] = [4, 16].map(|workers| {
            let written = format!(
                "name = 'a'\nlrs = [0.5]\ntraining.late.round = 9\nrun_file = {:?}",
                file.path()
            );
            let mut arm = written.parse().unwrap();
            expand(&mut arm, workers).unwrap();
            arm.try_into::<Arm>().unwrap()
        });
        let both_k = |arm: &Arm| ["k", "sum_k"].map(|key| arm.training[SCALE].get(key).and_then(Value::as_integer));
        assert_eq!([both_k(&few), both_k(&many)], [[None, None], [Some(128), Some(2048)]]);
        assert_eq!(
            (many.lrs[0], many.training["late"]["round"].as_integer()),
            (0.5, Some(9))
        );
        assert!(matches!(many.kind, Kind::Sparse { k: 256, .. }));
    }

    #[test]
    fn an_arm_follows_the_rule_of_its_run_file_unless_a_trouble_names_another() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (written, expected) in [
            ("", AggregationRule::Agreement),
            ("training.rule = 'mean'", AggregationRule::Mean),
        ] {
            std::fs::write(&file, written).unwrap();
            let mut arm = format!("name = 'a'\nrun_file = {:?}", file.path()).parse().unwrap();
            expand(&mut arm, 4).unwrap();
            let mut series = Plan::preset(Preset::Short).series.remove(0);
            series.arms = vec![arm.try_into().unwrap()];
            let mut task = series.trials().remove(0);
            assert_eq!(task.training().unwrap().rule, expected);
            task.trouble.attackers = 1;
            assert_eq!(task.training().unwrap().rule, AggregationRule::MedianNorm);
        }
    }
}
