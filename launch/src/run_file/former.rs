//! Settings of released versions that have another name, narrower bounds or no effect today. Run files and `--set` may
//! still use them.

use anyhow::Result;
use observer::output::usage;
use toml::{Table, Value};
use trainer::config::CodecKind;

use super::table::{default, number};

/// Settings that had another name before protocol 9: table, former name, present name.
pub(super) const RENAMED: [(&str, &str, &str); 6] = [
    ("training", "outer_rate", "outer_lr"),
    ("timing", "view_secs", "view_timeout_secs"),
    ("timing", "censor_secs", "omission_secs"),
    ("membership", "lapse_rounds", "evict_after_rounds"),
    ("verification", "bound", "max_distance"),
    ("verification", "speed_secs", "speed_test_secs"),
];

/// Turns the former settings of a scenario of the simulator into present ones, with a warning for each change of
/// meaning.
///
/// # Errors
/// A setting is given under two names, or has a value that no version took (exit code 2).
pub fn accept_former_settings(table: &mut Table) -> Result<()> {
    must_have_one_name(table)?;
    rename(table);
    replace_retired(table)
}

/// Refuses a file that has a setting under both of its names.
pub(super) fn must_have_one_name(table: &Table) -> Result<()> {
    for (section, former, present) in RENAMED {
        let has = |name| table.get(section).and_then(|settings| settings.get(name)).is_some();
        if has(former) && has(present) {
            return Err(usage(format!(
                "{section}.{former} is the former name of {section}.{present}, and both are set; remove the first"
            )));
        }
    }
    Ok(())
}

/// Gives settings their present names. A value under a former name replaces the one under the present name.
pub(super) fn rename(table: &mut Table) {
    for (section, former, present) in RENAMED {
        let Some(settings) = within(table, section) else {
            continue;
        };
        let given = number(settings, former);
        let Some(mut value) = settings.remove(former) else {
            continue;
        };
        if let Some(bound) = given.and_then(|given| present_bound(former, given)) {
            tracing::warn!(
                "{section}.{former} = {value} is beyond the bounds of {section}.{present}; the run uses {bound}"
            );
            value = Value::Float(bound);
        }
        settings.insert(present.to_owned(), value);
    }
}

/// Returns the nearest allowed value, if `given` was allowed under the former name and is not under the present one.
fn present_bound(former: &str, given: f64) -> Option<f64> {
    match former {
        "outer_rate" if given > 0.0 && given < 1e-4 => Some(1e-4),
        "view_secs" if given > 60.0 && given <= 3600.0 => Some(60.0),
        _ => None,
    }
}

/// Removes or replaces what Murmur no longer has, with one warning for each setting.
pub(super) fn replace_retired(table: &mut Table) -> Result<()> {
    match within(table, "timing").and_then(|timing| timing.remove("overlap")) {
        None => {}
        Some(Value::Integer(0 | 1)) => tracing::warn!(
            "timing.overlap has no effect: each round starts when the members have agreed on the round before it. Leave it out"
        ),
        Some(other) => return Err(usage(format!("timing.overlap = {other}: 0 or 1; leave it out"))),
    }
    let Some(training) = within(table, "training") else {
        return Ok(());
    };
    replace_algorithm(training);
    let Some(compression) = within(training, "compression") else {
        return Ok(());
    };
    round_chunk(compression);
    drop_quantizer(compression, "training.compression.quantizer")
}

/// Replaces `ddp` and `demo` by `sparse` with the same steps and about the same traffic in a round.
fn replace_algorithm(training: &mut Table) {
    let text = |text: &str| Value::String(text.to_owned());
    let (name, instead) = match training.get("algorithm").and_then(Value::as_str) {
        Some("ddp") => {
            default(training, "compression", "algorithm", text(CodecKind::Dense.name()));
            default(training, "optimizer", "kind", text("adamw"));
            ("ddp", "every value of the result, and the model moves by their mean")
        }
        Some("demo") => {
            default(training, "compression", "k", Value::Integer(32));
            ("demo", "the largest values of the result, without a cosine transform")
        }
        _ => return,
    };
    training.insert("algorithm".to_owned(), text("sparse"));
    default(training, "", "max_inner_steps", Value::Integer(1));
    // Single steps are so noisy that the rule `agreement` would leave out honest contributions.
    default(training, "", "rule", text("median-norm"));
    tracing::warn!(
        "runs no longer have the algorithm {name}, so this run uses sparse: each member takes its own optimizer step and sends {instead}. `murmur bench algorithms --arms {name}` still simulates {name}"
    );
}

/// Rounds the size of a chunk up to a multiple of 64, which the codec needs.
fn round_chunk(compression: &mut Table) {
    if let Some(Value::Integer(chunk @ 64..=65_536)) = compression.get_mut("chunk")
        && *chunk % 64 != 0
    {
        let rounded = (*chunk / 64 + 1) * 64;
        tracing::warn!("training.compression.chunk = {chunk} is not a multiple of 64; the run uses {rounded}");
        *chunk = rounded;
    }
}

/// Removes the key `quantizer` from `settings`, with a warning. `name` is the setting's name in messages.
///
/// # Errors
/// No version had this quantizer (exit code 2).
pub fn drop_quantizer(settings: &mut Table, name: &str) -> Result<()> {
    let Some(value) = settings.remove("quantizer") else {
        return Ok(());
    };
    if !matches!(value.as_str(), Some("sign" | "sign2" | "raw")) {
        return Err(usage(format!("{name} = {value}: sign, sign2 or raw; leave it out")));
    }
    tracing::warn!(
        "{name} = {value} has no effect: the sparse codec always sends signs, with one scale for each chunk. Leave it out"
    );
    Ok(())
}

fn within<'a>(table: &'a mut Table, key: &str) -> Option<&'a mut Table> {
    table.get_mut(key).and_then(Value::as_table_mut)
}

#[cfg(test)]
mod tests {
    use trainer::config::{AggregationRule, Algorithm, OptimizerKind};

    use super::super::tests::{parse, refused};

    #[test]
    fn the_last_set_wins_under_either_name() {
        let timeout = |text, sets: &[&str]| parse(text, sets).unwrap().shared.timing.view_timeout_secs;
        assert_eq!(timeout("timing.view_timeout_secs = 2.0", &["timing.view_secs=5"]), 5.0);
        assert_eq!(timeout("timing.view_secs = 2.0", &["timing.view_timeout_secs=5"]), 5.0);
        assert_eq!(timeout("", &["timing.view_secs=4", "timing.view_timeout_secs=5"]), 5.0);
    }

    #[test]
    fn settings_without_effect_change_nothing() {
        for set in ["timing.overlap=1", "training.compression.quantizer=raw"] {
            assert_eq!(parse("", &[set]).unwrap().training, parse("", &[]).unwrap().training);
            assert_eq!(parse("", &[set]).unwrap().shared, parse("", &[]).unwrap().shared);
        }
        assert!(refused("", &["timing.overlap=2"]).contains("0 or 1"));
        assert!(refused("", &["training.compression.quantizer=bits"]).contains("sign2"));
    }

    #[test]
    fn ddp_and_demo_keep_their_one_step_and_their_traffic() {
        let [ddp, demo] = ["ddp", "demo"].map(|name| parse(&format!("training.algorithm = {name:?}"), &[]));
        let (ddp, demo) = (ddp.unwrap().training, demo.unwrap().training);
        for training in [&ddp, &demo] {
            assert_eq!(
                (training.algorithm, training.max_inner_steps, training.rule),
                (Algorithm::Sparse, 1, AggregationRule::MedianNorm)
            );
        }
        assert_eq!(
            (ddp.compression.algorithm.as_str(), ddp.optimizer.kind, ddp.outer_lr),
            ("dense", OptimizerKind::AdamW, 1.0)
        );
        assert_eq!(
            (demo.compression.algorithm.as_str(), demo.compression.k),
            ("sparse", 32)
        );
    }

    #[test]
    fn a_value_beyond_a_narrower_bound_becomes_the_nearest_allowed_one() {
        let sets = [
            "timing.view_secs=600",
            "training.outer_rate=1e-6",
            "training.compression.chunk=1000",
        ];
        let plan = parse("", &sets).unwrap();
        assert_eq!(plan.shared.timing.view_timeout_secs, 60.0);
        assert_eq!((plan.training.outer_lr, plan.training.compression.chunk), (1e-4, 1024));
        let large = parse("model = \"5m\"", &["verification.verdict_rounds=2"]).unwrap();
        assert_eq!(large.shared.verification.verdict_rounds, 4);
        assert!(refused("", &["timing.view_timeout_secs=600"]).contains("600"));
    }
}
