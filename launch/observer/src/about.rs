//! `about.json`: what a run trains, on which text, and what a computer needs to join it.

use serde::{Deserialize, Serialize};

use crate::peer_dir::json_file;

json_file!(About, "about.json");

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    pub parameters: u64,
    /// The parameters of the adapters, if the run trains only those (LoRA).
    pub adapters: Option<u64>,
    /// Absent if the model is captured from PyTorch.
    pub decoder: Option<Decoder>,
    /// Whether the run starts from given weights.
    pub has_start: bool,
    pub seq_len: u64,
    /// The training tokens of the first data set, the number of its files, and the names of the first few.
    pub text_tokens: u64,
    pub files: usize,
    pub file_names: Vec<String>,
    /// Estimated memory for training on a CPU, and on a GPU that holds the whole model.
    pub cpu_bytes: u64,
    pub gpu_bytes: u64,
    /// The least disk space. The updates of further members add to it.
    pub disk_bytes: u64,
    /// The upload speed that the run expects of a member, in Mbit/s.
    pub upload_mbit: Option<f64>,
    /// The points that an RTX 3090 earns by an hour of training, by estimate. Absent if that card cannot hold the model.
    pub usual_points_per_hour: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Decoder {
    pub family: String,
    pub layers: usize,
    pub dim: usize,
}
