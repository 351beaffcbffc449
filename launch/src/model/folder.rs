//! Writes a model as a Hugging Face folder, for `murmur export` and for the models that a peer keeps.

mod tokenizer_class;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use datasets::Vocabulary;
use datasets::vocabulary::{ADDED_TOKENS, FILES, is_named_template, remove_local_keys};
use observer::peer_dir::{PeerDir, write_whole};
use serde_json::{Value, json};
use trainer::checkpoint::{Dtype, Origin, StoredModel, adapters, export_graph, export_hf_as, export_peft};
use trainer::config::{LoraConfig, ModelConfig};
use trainer::graph::Graph;
use trainer::model::Layout;

use crate::model::vocabulary::{GENERATION, generation};

/// A folder to write, with the vocabulary of its model.
pub struct ModelFolder<'a> {
    pub path: &'a Path,
    pub vocabulary: Option<&'a Vocabulary>,
}

impl ModelFolder<'_> {
    pub fn write_decoder(&self, dtype: Dtype, model: &ModelConfig, origin: &Origin, params: &[f32]) -> Result<()> {
        export_hf_as(dtype, self.path, model, &Layout::new(model), params, &self.files())?;
        self.add_origin(model, origin)
    }

    pub fn write_stored(&self, dtype: Dtype, model: &StoredModel, origin: &Origin) -> Result<()> {
        model.export(dtype, self.path, &self.files())?;
        self.add_origin(&model.config, origin)
    }

    fn add_origin(&self, model: &ModelConfig, origin: &Origin) -> Result<()> {
        let mut keys = origin.keys(model);
        keys["torch_dtype"] = self.read_config()?["torch_dtype"].take();
        self.write_config(keys)
    }

    pub fn write_graph(&self, dtype: Dtype, graph: &Graph, params: &[f32]) -> Result<()> {
        export_graph(dtype, self.path, graph, params, &self.files())?;
        match self.path.join("config.json").exists() {
            true => self.write_config(self.read_config()?),
            false => Ok(()),
        }
    }

    pub fn write_adapters(&self, dir: &PeerDir, model: &ModelConfig, lora: LoraConfig, params: &[f32]) -> Result<()> {
        export_peft(self.path, model, lora, params)?;
        self.finish_adapters(dir)
    }

    /// Writes the parameters of a graph that marks them as adapters.
    pub fn write_adapters_of_graph(&self, dir: &PeerDir, graph: &Graph, params: &[f32]) -> Result<()> {
        adapters::export_of_graph(self.path, graph, params)?;
        self.finish_adapters(dir)
    }

    /// Adds the vocabulary, and the name of the model.
    fn finish_adapters(&self, dir: &PeerDir) -> Result<()> {
        for (name, text) in self.files() {
            let path = self.path.join(name);
            path.parent().map(std::fs::create_dir_all).transpose()?;
            write_whole(&path, text.as_bytes())?;
        }
        crate::model::base_model::name_in_adapters(dir, self.path)
    }

    fn files(&self) -> BTreeMap<String, String> {
        let Some(vocabulary) = self.vocabulary else {
            return BTreeMap::new();
        };
        let mut files = vocabulary.files().clone();
        // A run's founder chooses the names, and could lead them out of the folder.
        files.retain(|name, _| name == ADDED_TOKENS || FILES.contains(&name.as_str()) || is_named_template(name));
        let keys = generation(vocabulary, vocabulary.ends());
        if keys != generation(vocabulary, &[]) {
            files.insert(GENERATION.to_owned(), format!("{keys:#}\n"));
        }
        // The vocabulary of a stored run may name its founder's paths.
        remove_local_keys(&mut files);
        tokenizer_class::make_generic(&mut files);
        files
    }

    fn read_config(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&std::fs::read(self.path.join("config.json"))?)?)
    }

    /// Adds the tokens that begin and end a text, because some programs look for them only in `config.json`.
    fn write_config(&self, mut keys: Value) -> Result<()> {
        let named = self
            .vocabulary
            .map_or(json!({}), |vocabulary| generation(vocabulary, vocabulary.ends()));
        for name in ["bos_token_id", "eos_token_id"]
            .into_iter()
            .filter(|name| !named[name].is_null())
        {
            keys[name] = named[name].clone();
        }
        write_whole(&self.path.join("config.json"), format!("{keys:#}\n").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vocabulary_writes_no_file_of_another_name() {
        let json = format!("{} ", Vocabulary::bytes().files()["tokenizer.json"]);
        let files = [
            "tokenizer.json",
            "../outside",
            "config.json",
            "additional_chat_templates/../../outside.jinja",
        ];
        let files = files.map(|name| (name.to_owned(), json.clone()));
        let vocabulary = Vocabulary::from_files(files.into()).unwrap();
        let folder = ModelFolder {
            path: Path::new("out"),
            vocabulary: Some(&vocabulary),
        };
        assert_eq!(Vec::from_iter(folder.files().into_keys()), ["tokenizer.json"]);
    }
}
