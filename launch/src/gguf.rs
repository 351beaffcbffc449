//! Writes a model for llama.cpp and Ollama: a GGUF file with its tokenizer, and a `Modelfile`.
//!
//! Neither client reads a `tokenizer.json`, and Ollama reads no Jinja. So the submodules translate both, and note each
//! way in which a client will differ from training. These notes quote no text of the model's author.

mod modelfile;
mod sampling;
mod template;
mod tokenizer;
mod tokens;
mod words;

use std::ops::Range;
use std::path::Path;

use anyhow::Result;
use datasets::Vocabulary;
use observer::output::usage;
use observer::peer_dir::write_whole;
use trainer::checkpoint::gguf::Value;
use trainer::checkpoint::gguf_writer::{FileType, GgufFile, unsupported_setting};
use trainer::config::ModelConfig;

use self::modelfile::Modelfile;
pub use self::modelfile::{MODEL, MODELFILE, name_in_ollama};
use self::sampling::Sampling;
use self::template::GoTemplate;
use self::tokenizer::Tokenizer;

/// A model to write.
pub struct GgufExport<'a> {
    pub config: &'a ModelConfig,
    /// The longest text that the model has learned, in tokens.
    pub context: usize,
    pub vocabulary: &'a Vocabulary,
    pub file_type: FileType,
    /// The Hub's name for the model's licence.
    pub license: Option<&'a str>,
}

impl GgufExport<'_> {
    /// Writes both files, and returns a sentence for each way in which a client differs from training. `values` returns
    /// whole rows of the parameters.
    ///
    /// # Errors
    /// llama.cpp cannot compute the model or has no such tokenizer (exit code 2), or the disk fails.
    pub fn write(&self, folder: &Path, values: impl Fn(Range<usize>) -> Result<Vec<f32>>) -> Result<Vec<String>> {
        if let Some(setting) = unsupported_setting(self.config) {
            return Err(refusal(&format!(
                "llama.cpp does not support {setting} in this model's family"
            )));
        }
        let mut differences = Vec::new();
        let tokenizer = Tokenizer::of(self.vocabulary, self.config, &mut differences).map_err(|why| refusal(&why))?;
        let sampling = Sampling::of(self.vocabulary);
        let modelfile = Modelfile {
            template: GoTemplate::of(self.vocabulary, tokenizer.begin.as_deref(), &mut differences),
            stops: &tokenizer.stops,
            can_end: !self.vocabulary.ends().is_empty(),
            sampling: &sampling,
        };
        write_whole(&folder.join(MODELFILE), modelfile.to_string().as_bytes())?;
        let mut metadata = sampling.metadata();
        metadata.extend(
            self.license
                .map(|name| ("general.license".to_owned(), Value::Text(name.to_owned()))),
        );
        metadata.extend(tokenizer.metadata);
        let file = GgufFile {
            config: self.config,
            context: self.context,
            file_type: self.file_type,
            metadata: &metadata,
        };
        file.write(&folder.join(MODEL), &|rows| values(rows).map_err(std::io::Error::other))?;
        Ok(differences)
    }
}

/// Makes the error for a model that no GGUF file can hold.
pub fn refusal(why: &str) -> anyhow::Error {
    usage(format!(
        "--gguf: {why}, so nothing was written. Leave the option out to get a Hugging Face folder"
    ))
}
