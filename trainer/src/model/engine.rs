//! The engine runs a model's [graph](crate::graph), in this process or in a sandbox.

use std::sync::{Arc, Mutex};

use crate::graph::{Graph, Interpreter, Worker};

pub(super) enum Engine {
    Trusted(Interpreter),
    /// The model's own parameters are in main memory, and the sandbox has a copy on its device.
    Sandboxed(Arc<Graph>, Mutex<Worker>),
}
