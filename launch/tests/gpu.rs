//! The program on a GPU.

mod doctor;
mod faults;
mod graph;
mod inference;
mod swarm;
mod training;
