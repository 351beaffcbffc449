//! Tests that run the real program. They form one crate, because twenty would take minutes longer to compile and link.

#![allow(clippy::unwrap_used)]

mod audit;
mod cli;
mod common;
mod demo;
mod doctor;
mod end;
mod gpu;
mod graph;
mod hardships;
mod hub;
mod init;
mod internet;
mod large_model;
mod meet;
mod models;
mod out_of_reach;
mod pieces;
mod place;
mod plan;
mod private;
mod proofs;
mod python;
mod released;
mod resume;
mod scale;
mod sets;
mod slices;
mod slow_exchange;
mod slow_links;
mod steering;
mod stop;
mod successor;
mod surface;
mod survivors;
mod text;
mod two_peers;
mod version;
mod watch;
mod ways;
mod web;
