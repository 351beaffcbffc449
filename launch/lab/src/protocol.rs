//! The option `--protocol`, which chooses the rules of a simulated run.

use clap::Args;
use clap::builder::RangedI64ValueParser;
use coordinatorless::config::{OLDEST_PROTOCOL, PROTOCOL};
use coordinatorless::sim::{Conditions, Report, Scenario, measure};

/// Accepts the protocols whose runs this program continues.
pub fn continued() -> RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(i64::from(OLDEST_PROTOCOL)..=i64::from(PROTOCOL))
}

/// The rules under which a bench simulates its runs.
#[derive(Clone, Copy, Debug, Args)]
pub struct Rules {
    /// Simulate runs that were created with this protocol.
    #[arg(long, default_value_t = PROTOCOL, value_name = "N", value_parser = continued())]
    protocol: u16,
}

impl Rules {
    pub fn simulate(self, scenario: &Scenario) -> Report {
        let mut conditions = Conditions::default();
        conditions.protocol = self.protocol;
        measure(&conditions, scenario).report
    }
}
