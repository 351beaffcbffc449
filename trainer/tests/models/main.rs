//! Models, their files and their training.
#![allow(clippy::unwrap_used, deprecated)]

mod common;
mod import;
mod optimizers;
mod parity;
mod sketch;
mod training;
