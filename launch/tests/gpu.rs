//! The program on a GPU.

mod doctor;
mod faults;
mod inference;
mod swarm;
mod training;
