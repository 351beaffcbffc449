//! `about.json`: what a run trains, on which text and why, who leads it, and what a computer needs to join it.

use coordinatorless::config::RunConfig;
use coordinatorless::notice::printable;
use serde::{Deserialize, Serialize};

use crate::peer_dir::json_file;
use crate::roles::Roles;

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
    /// The most bytes of one member's update.
    pub update_bytes: u64,
    /// The points that an RTX 3090 earns by an hour of training, by estimate. Absent if that card cannot hold the model.
    pub usual_points_per_hour: Option<u64>,
    /// Whether the text has conversations.
    pub has_answers: bool,
    pub notice: Option<RunNotice>,
    pub roles: Roles,
}

/// The line that a run shows to its members and visitors. One of its two parts may be empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunNotice {
    pub text: String,
    pub link: String,
}

impl RunNotice {
    /// `config` has the settings in force.
    pub fn of(config: &RunConfig) -> Option<Self> {
        let steering = config.to_typed().steering;
        let (text, link) = (steering.notice, steering.notice_link);
        (!text.is_empty() || !link.is_empty()).then_some(Self { text, link })
    }

    /// Quotes the text, so that nobody takes it for a message of Murmur.
    pub fn in_words(&self) -> String {
        match self.text.is_empty() {
            true => printable(&self.link),
            false => printable(format!("\"{}\" {}", self.text, self.link).trim_end()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Decoder {
    pub family: String,
    pub layers: usize,
    pub dim: usize,
}
