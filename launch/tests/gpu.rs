//! The program on a GPU.

mod faults;
mod training;
