//! The settings by which a client chooses tokens. Each client has defaults of its own, so an export states them all.

use datasets::Vocabulary;
use trainer::checkpoint::gguf::Value;

use crate::model::vocabulary::generation;

pub struct Sampling {
    pub temperature: f64,
    pub top_k: u16,
    pub top_p: f64,
    pub repetition_penalty: f64,
}

impl Sampling {
    /// Reads a vocabulary's `generation_config.json`. The defaults are those of `murmur generate`.
    pub fn of(vocabulary: &Vocabulary) -> Self {
        let keys = generation(vocabulary, &[]);
        let number = |key: &str| keys[key].as_f64().filter(|number| (0.0..=100.0).contains(number));
        let is_greedy = keys["do_sample"] == false;
        Self {
            temperature: if is_greedy {
                0.0
            } else {
                number("temperature").unwrap_or(0.8)
            },
            top_k: keys["top_k"].as_u64().and_then(|k| k.try_into().ok()).unwrap_or(50),
            top_p: number("top_p").unwrap_or(1.0),
            repetition_penalty: number("repetition_penalty").unwrap_or(1.0),
        }
    }

    /// Returns the keys of a GGUF file, which llama.cpp reads.
    pub fn metadata(&self) -> Vec<(String, Value)> {
        let keys = [
            ("temp", Value::Float(self.temperature)),
            ("top_k", Value::Signed(self.top_k.into())),
            ("top_p", Value::Float(self.top_p)),
            ("min_p", Value::Float(0.0)),
            ("penalty_repeat", Value::Float(self.repetition_penalty)),
        ];
        keys.map(|(key, value)| (format!("general.sampling.{key}"), value))
            .into()
    }
}
