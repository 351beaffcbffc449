//! Audits and proofs.
#![allow(clippy::unwrap_used, deprecated)]

mod audit;
mod evaluation;
mod formats;
mod inference;
