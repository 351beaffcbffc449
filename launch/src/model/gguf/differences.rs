//! The ways in which llama.cpp and Ollama differ from training. Each is a sentence that quotes no text of the model's author.

#[derive(Debug, Default)]
pub struct Differences {
    /// These change the result for ordinary texts or conversations, so the user must accept them.
    pub major: Vec<String>,
    /// These need an unusual input, or Ollama before 0.30.
    pub minor: Vec<String>,
}

impl Differences {
    pub fn add_major(&mut self, sentence: impl Into<String>) {
        self.major.push(sentence.into());
    }

    pub fn add_minor(&mut self, sentence: impl Into<String>) {
        self.minor.push(sentence.into());
    }

    /// Returns all sentences, each after its kind.
    #[cfg(test)]
    pub fn listed(&self) -> String {
        let major = self.major.iter().map(|sentence| format!("major: {sentence}\n"));
        let minor = self.minor.iter().map(|sentence| format!("minor: {sentence}\n"));
        major.chain(minor).collect()
    }
}
