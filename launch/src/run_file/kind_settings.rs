//! Reads from a run file who may join the run, and who decides in it.

use anyhow::Result;
use coordinatorless::config::steering::SteeringConfig;
use observer::output::usage;
use toml::Table;

use super::settings::Settings;
use super::validators::{VALIDATORS, Validated, names_founder};

/// The options that decide a run's kind, besides its file and its predecessor.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KindOptions {
    /// Whether the command has `--private`.
    pub is_private: bool,
}

/// A run's kind, which says who may join it and who decides.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Kind {
    pub is_open: bool,
    pub is_private: bool,
    pub validated: Option<Validated>,
}

impl Kind {
    /// A successor takes what its file leaves out from the `predecessor`'s settings.
    ///
    /// # Errors
    /// A value is not valid, or the settings contradict each other (exit code 2).
    pub fn of(settings: &Settings, options: KindOptions, predecessor: Option<&SteeringConfig>) -> Result<Self> {
        let open = settings.open;
        if options.is_private && open == Some(true) && predecessor.is_none() {
            return Err(usage("--private: the run file says open = true; remove one of the two"));
        }
        let wants_validators = settings.validators.as_deref().map(names_founder).transpose()?;
        // Validators open only a first run. A successor would serve its predecessor's private model and text to everybody.
        let is_open_by_default = predecessor.map_or(wants_validators == Some(true), |old| old.open);
        let is_open = !options.is_private && open.unwrap_or(is_open_by_default);
        if is_open && wants_validators == Some(false) {
            return Err(usage(format!(
                "{VALIDATORS} = []: an open run always has validators. Leave the setting out, or add --set open=false for a run among friends"
            )));
        }
        let had_validators = predecessor.is_some_and(|old| !old.validators.is_empty());
        let has_validators = wants_validators.unwrap_or(is_open || had_validators);
        let had_inviters = predecessor.is_some_and(|old| !old.inviters.is_empty());
        Ok(Self {
            is_open,
            is_private: !is_open && (options.is_private || has_validators || had_inviters),
            validated: Validated::of(settings, predecessor, has_validators)?,
        })
    }
}

/// Refuses the settings with which a run file would choose other rules than those of the two kinds.
///
/// # Errors
/// The file has one (exit code 2).
pub(super) fn must_leave_rules_alone(file: &Table) -> Result<()> {
    for (key, advice) in [
        (
            "absence_secs",
            "a run has no electors. Remove this setting; if the members do not trust each other, write validators = [\"self\"] instead",
        ),
        (
            "protocol",
            "a new run always has the newest protocol. Remove this setting, and let all members update Murmur",
        ),
    ] {
        if let Some(value) = file.get(key) {
            return Err(usage(format!("{key} = {value}: {advice}")));
        }
    }
    Ok(())
}
