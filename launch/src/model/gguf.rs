//! Writes a model for llama.cpp and Ollama: a GGUF file with its tokenizer, and a `Modelfile`.
//!
//! Neither client reads a `tokenizer.json`, and Ollama reads only some Jinja templates. So the submodules translate both,
//! and note each way in which a client will differ from training.

mod differences;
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

use self::differences::Differences;
use self::modelfile::Modelfile;
pub use self::modelfile::{MODEL, MODELFILE, name_in_ollama};
use self::sampling::Sampling;
use self::template::GoTemplate;
use self::tokenizer::Tokenizer;
use crate::model::vocabulary::{CHAT_KEY, generation};

/// llama.cpp rounds each context up to a multiple of this many tokens.
const CONTEXT_STEP: usize = 256;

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

/// The contents of both files, without the parameters.
pub struct GgufFiles<'a> {
    export: GgufExport<'a>,
    modelfile: String,
    metadata: Vec<(String, Value)>,
}

impl<'a> GgufExport<'a> {
    /// Translates the tokenizer and the chat template, and finds the ways in which a client will differ from training.
    ///
    /// # Errors
    /// llama.cpp cannot compute the model or has no such tokenizer (exit code 2).
    pub fn translate(self) -> Result<(GgufFiles<'a>, Differences)> {
        if let Some(setting) = unsupported_setting(self.config) {
            return Err(refusal(&format!(
                "llama.cpp does not support {setting} in this model's family"
            )));
        }
        let mut differences = Differences::default();
        let tokenizer = Tokenizer::of(self.vocabulary, self.config, &mut differences).map_err(|why| refusal(&why))?;
        let context = self.context;
        if !self.config.family.has_rope() && !context.is_multiple_of(CONTEXT_STEP) {
            differences.add_minor(format!(
                "The model has only {context} positions, and llama.cpp rounds that up to a multiple of {CONTEXT_STEP}. So llama-completion aborts beyond {context} tokens; llama-server and Ollama do not."
            ));
        }
        let sampling = Sampling::of(self.vocabulary);
        let modelfile = Modelfile {
            template: GoTemplate::of(self.vocabulary, tokenizer.begin.as_deref(), &mut differences),
            stops: &tokenizer.stops,
            can_end: !self.vocabulary.ends().is_empty(),
            sampling: &sampling,
        };
        let modelfile = modelfile.to_string();
        let mut metadata = sampling.metadata();
        metadata.extend(
            self.license
                .map(|name| ("general.license".to_owned(), Value::Text(name.to_owned()))),
        );
        let has_learned_chat = generation(self.vocabulary, &[])[CHAT_KEY] == true;
        metadata.extend(has_learned_chat.then(|| (CHAT_KEY.to_owned(), Value::Bool(true))));
        metadata.extend(tokenizer.metadata);
        let files = GgufFiles {
            export: self,
            modelfile,
            metadata,
        };
        Ok((files, differences))
    }
}

impl GgufFiles<'_> {
    /// Writes both files. `values` returns whole rows of the parameters.
    ///
    /// # Errors
    /// `values` or the disk fails.
    pub fn write(&self, folder: &Path, values: impl Fn(Range<usize>) -> Result<Vec<f32>>) -> Result<()> {
        write_whole(&folder.join(MODELFILE), self.modelfile.as_bytes())?;
        let file = GgufFile {
            config: self.export.config,
            context: self.export.context,
            file_type: self.export.file_type,
            metadata: &self.metadata,
        };
        Ok(file.write(&folder.join(MODEL), &|rows| values(rows).map_err(std::io::Error::other))?)
    }
}

/// Makes the error for a model that no GGUF file can hold.
pub fn refusal(why: &str) -> anyhow::Error {
    usage(format!(
        "--gguf: {why}, so nothing was written. Leave the option out to get a Hugging Face folder"
    ))
}
