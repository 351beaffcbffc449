//! The held-out losses that this peer has measured, and their judge. Health, self-repair and the exit code all ask that judge.

mod history;
mod judge;

pub use self::history::Losses;
pub use self::judge::{FAR_WORSE, LASTING_ROUNDS, Lineage, Measurement, Subject, Trend, Verdict, WORSE, is_ancestor};
