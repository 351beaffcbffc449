//! Puts a duration into words.

use observer::output::thousands;

/// Returns a duration in the unit that suits it.
pub fn time(secs: f64) -> String {
    let (value, unit) = match secs {
        ..120.0 => (secs, "s"),
        ..7200.0 => (secs / 60.0, "min"),
        ..172_800.0 => (secs / 3600.0, "hours"),
        _ => (secs / 86_400.0, "days"),
    };
    match value < 9.95 {
        true => format!("{value:.1} {unit}"),
        false => format!("{} {unit}", thousands(value.round() as u64)),
    }
}
