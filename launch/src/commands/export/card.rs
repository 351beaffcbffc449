//! The model card, `README.md`: the metadata that the Hub reads, how the model was trained, and how to load it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::types::Round;
use datasets::provenance::Pieces;
use datasets::source::hub::Pinned;
use datasets::{Manifest, manifest_path};
use observer::carried::Carried;
use observer::commands::ledger;
use observer::end::{after_round, shown_round};
use observer::held_out::HeldOutLosses;
use observer::output::{count, describe};
use observer::peer_dir::{PeerDir, write_whole};
use observer::{plain, repairs};
use serde_json::{Value, json};
use trainer::config::{Algorithm, CodecKind, OptimizerKind};

use crate::model::base_files::CARD;
use crate::model::base_model::BaseModel;
use crate::model::gguf::{MODEL, MODELFILE};
use crate::peer::data::sets;
use crate::trainer_config::{START_KEY, trainer_of};

/// The library that opens an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Library {
    Transformers,
    Peft,
    Gguf,
    /// The model is a captured module of its author's own.
    None,
}

/// The run of an exported model.
pub struct Run {
    pub dir: PeerDir,
    pub name: String,
    round: Round,
    /// A run of protocol 8 has neither of these.
    config: Option<RunConfig>,
    state: Option<ChainState>,
}

impl Run {
    pub fn after(dir: PeerDir, round: Round) -> Result<Self> {
        let (name, config) = match dir.protocol_8() {
            Some(settings) => (settings.name, None),
            None => dir.run_config().map(|config| (config.name.clone(), Some(config)))?,
        };
        Ok(Self {
            state: config
                .as_ref()
                .and_then(|_| ledger::state_after(&dir, Some(round)).ok()),
            dir,
            name,
            round,
            config,
        })
    }

    pub fn shown_round(&self) -> u64 {
        shown_round(self.dir.path(), self.round.0)
    }

    /// Returns whether the model descends from one that was trained elsewhere.
    pub fn has_foreign_start(&self) -> bool {
        crate::model::learned::origin(&self.dir).is_ok_and(|origin| origin.context.is_none())
    }

    /// Writes `contributors.csv` if members have points, and returns the card's paragraph about it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write_contributors(&self, folder: &Path, notes: &mut Vec<String>) -> Result<Option<String>> {
        let mut balances = match ledger::balances_after(&self.dir, Some(self.round)) {
            Ok(balances) => balances,
            Err(error) => {
                notes.push(format!("It has no contributors.csv: {}", describe(&error)));
                return Ok(None);
            }
        };
        let carried = Carried::of(&self.dir).map(|(_, carried)| carried.credit(&mut balances));
        let earlier = carried.map_or("", |()| ", and their final points in the runs that this one continues");
        // Provisional points count, too: it takes many rounds until the first points are final.
        let counted = balances.round;
        let points = balances.accounts.iter().map(|(id, balance)| (id, balance.points()));
        let mut shares = Vec::from_iter(points.filter(|(_, points)| *points > 0));
        if shares.is_empty() {
            return Ok(None);
        }
        shares.sort_by_key(|(_, points)| Reverse(*points));
        let total: f64 = shares.iter().map(|(_, points)| *points as f64).sum();
        // Exports are published, so the table has no payout addresses.
        let mut table = "member,points,share,round\n".to_owned();
        for (member, points) in shares {
            table += &format!("{member},{points},{},{counted}\n", points as f64 / total);
        }
        write_whole(&folder.join("contributors.csv"), table.as_bytes())?;
        notes.push("README.md and contributors.csv say who built it.".to_owned());
        let when = after_round(self.dir.path(), counted);
        Ok(Some(format!(
            "[contributors.csv](contributors.csv) says who built it: each member's public key, its points, and its share of \
            all points. It counts all points that the members held {when}, final or not{earlier}. One point stands for \
            a billion operations of training."
        )))
    }

    /// Returns the data sets on the Hub from which the run's texts come.
    fn datasets(&self) -> BTreeSet<String> {
        let data = self.dir.data();
        let mut folders = vec![data.clone()];
        if let Some((state, config)) = self.state.as_ref().zip(self.config.as_ref()) {
            let settings = state.typed_settings(config);
            let further = settings.mix.further_portions();
            folders.extend(further.map(|(_, set)| sets::folder(&data, set.manifest)));
        }
        let sources = folders.iter().filter_map(|folder| {
            let manifest = Manifest::from_bytes(&std::fs::read(manifest_path(folder)).ok()?).ok()?;
            Pieces::open(folder, &manifest).ok()
        });
        let mut names = BTreeSet::new();
        for pieces in sources {
            let files = pieces.all().iter().flat_map(|piece| &piece.list.files);
            names.extend(files.filter_map(|file| dataset_of(&file.name)));
        }
        names
    }

    fn method(&self) -> Option<String> {
        let config = self.config.as_ref()?;
        let (_, training) = trainer_of(config).ok()?;
        let kind = match training.lora {
            Some(lora) => format!("LoRA of rank {}", lora.rank),
            None if self.has_foreign_start() => "fine-tuning".to_owned(),
            None if config.model.contains_key(START_KEY) => "continued training".to_owned(),
            None => "pretraining from random weights".to_owned(),
        };
        let algorithm = match training.algorithm {
            Algorithm::Sparse if training.compression.algorithm == CodecKind::Sparse.name() => "SparseLoCo",
            Algorithm::Sparse => "local SGD",
            Algorithm::Diloco => "DiLoCo",
        };
        let optimizer = match training.optimizer.kind {
            OptimizerKind::Muon => "Muon",
            OptimizerKind::AdamW => "AdamW",
            OptimizerKind::Sgd => "SGD",
        };
        let length = count(training.seq_len as u64, "token");
        Some(format!(
            "{kind}, by {algorithm} with {optimizer}, on sequences of {length}"
        ))
    }

    fn training(&self) -> Vec<String> {
        let mut facts = Vec::from_iter(self.method().map(|method| format!("- Method: {method}.")));
        let tokens = self.state.as_ref().map(ChainState::model_tokens);
        facts.extend(tokens.map(|tokens| format!("- Trained with Murmur on {}.", count(tokens, "token"))));
        let mut paragraphs = vec!["## Training".to_owned(), facts.join("\n")];
        if let Some(repairs) = repairs::of_peer(self.dir.path()) {
            // In an indented block, no value of an amendment can act as markup.
            paragraphs.insert(1, format!("    {}", repairs.replace(char::is_control, " ")));
        }
        if let Some(losses) = HeldOutLosses::read(self.dir.path()) {
            let sets = losses.sets.iter();
            let lines = sets.map(|(set, course)| format!("- Text {}: {course}.", plain::markdown(set)));
            paragraphs.push("The exporting member measured this held-out loss, in nats per token, on a sample of text that the run did not train on:".to_owned());
            paragraphs.push(Vec::from_iter(lines).join("\n"));
            paragraphs.extend(losses.answers.map(|answers| {
                let scorer = plain::markdown(&answers.latest.scorer);
                format!("The model's answers to held-out questions, by the scorer \"{scorer}\": {answers}.")
            }));
        }
        paragraphs
    }
}

/// Returns `ORG/NAME` for a source `hf://datasets/ORG/NAME@REVISION/PATH`.
fn dataset_of(source: &str) -> Option<String> {
    let (owner, rest) = source.strip_prefix("hf://datasets/")?.split_once('/')?;
    let name = rest.split(['@', '/']).next()?;
    (Pinned::is_file_name(owner) && Pinned::is_file_name(name)).then(|| format!("{owner}/{name}"))
}

pub struct Card<'a> {
    pub library: Library,
    pub base: &'a BaseModel,
    pub run: Option<&'a Run>,
    pub name_in_ollama: &'a str,
    /// The system message that the chat template adds.
    pub system: Option<&'a str>,
    /// The ways in which the programs that open the export differ from training.
    pub differences: &'a [String],
    /// The paragraphs about the licence and the contributors.
    pub credits: &'a [String],
}

impl Card<'_> {
    /// # Errors
    /// The disk fails.
    pub fn write(&self, folder: &Path) -> Result<()> {
        // JSON is a part of YAML, and keeps each value on its line.
        let metadata = self.metadata().into_iter().filter(|(_, value)| !value.is_null());
        let metadata = String::from_iter(metadata.map(|(key, value)| format!("{key}: {value}\n")));
        let mut paragraphs = self.introduction();
        paragraphs.extend(self.run.into_iter().flat_map(Run::training));
        paragraphs.extend(self.usage());
        if !self.credits.is_empty() {
            paragraphs.push("## Licence and contributors".to_owned());
            paragraphs.extend_from_slice(self.credits);
        }
        paragraphs.retain(|paragraph| !paragraph.is_empty());
        let card = format!("---\n{metadata}---\n\n{}\n", paragraphs.join("\n\n"));
        write_whole(&folder.join(CARD), card.as_bytes())
    }

    fn metadata(&self) -> Vec<(&str, Value)> {
        let library = match self.library {
            Library::Transformers => Some("transformers"),
            Library::Peft => Some("peft"),
            Library::Gguf => Some("gguf"),
            Library::None => None,
        };
        // Adapters fit only the model that their run starts from.
        let fits = self.library != Library::Peft || self.base.start_on_hub().is_some();
        let base = self.base.hub().filter(|_| fits);
        // The Hub would take a GGUF file for a quantized copy of the base model.
        let relation = if self.library == Library::Peft {
            "adapter"
        } else {
            "finetune"
        };
        let relation = (self.run.is_some() && base.is_some()).then_some(relation);
        let datasets = self.run.map(Run::datasets).filter(|names| !names.is_empty());
        let mut metadata = vec![
            ("library_name", json!(library)),
            ("pipeline_tag", json!("text-generation")),
            ("base_model", json!(base.as_ref().map(Pinned::name))),
            ("base_model_relation", json!(relation)),
            ("datasets", json!(datasets)),
            ("tags", json!(["murmur"])),
        ];
        metadata.extend(self.base.license.iter().map(|(key, text)| (key.as_str(), json!(text))));
        metadata
    }

    fn introduction(&self) -> Vec<String> {
        let mut paragraphs = match self.run {
            Some(run) => {
                let (name, round) = (plain::markdown(&run.name), run.shown_round());
                let what = if self.library == Library::Peft {
                    "These are the adapters"
                } else {
                    "This is the model"
                };
                let text = format!(
                    "{what} of the run \"{name}\" after round {round}. Its members trained together with Murmur."
                );
                vec![format!("# {name}"), text]
            }
            None => vec!["# Model".to_owned(), "Murmur has exported this model.".to_owned()],
        };
        if let Some(base) = self.base.hub() {
            let commit = base.whole_commit().map(|commit| format!(", at the commit `{commit}`"));
            paragraphs.push(format!(
                "It derives from `{}` on the Hugging Face Hub{}.",
                base.name(),
                commit.unwrap_or_default()
            ));
        }
        paragraphs
    }

    fn usage(&self) -> Vec<String> {
        let python = |module: &str, class: &str| {
            format!(
                "`FOLDER` is this folder, or its name on the Hub.\n\n```python\nfrom {module} import {class}\n\nmodel = {class}.from_pretrained(FOLDER)\n```"
            )
        };
        let name = self.name_in_ollama;
        let text = match self.library {
            Library::Transformers => python("transformers", "AutoModelForCausalLM"),
            Library::Peft if self.base.start_on_hub().is_some() => python("peft", "AutoPeftModelForCausalLM"),
            Library::Peft => "`base` is the model that the run started from, which is not on the Hub. `FOLDER` is this folder.\n\n```python\nfrom peft import PeftModel\n\nmodel = PeftModel.from_pretrained(base, FOLDER)\n```".to_owned(),
            Library::Gguf => format!(
                "llama.cpp opens `{MODEL}`. For Ollama, run this in the folder:\n\n```sh\nollama create {name} -f {MODELFILE}\nollama run {name}\n```"
            ),
            Library::None => "`model.safetensors` has the `state_dict` of the module that was trained. Murmur opens the folder with `--model`.".to_owned(),
        };
        let differences = self.differences.iter().map(|difference| format!("- {difference}"));
        let system = self.system.map(|system| {
            format!(
                "The chat template adds the system message of the training to each chat without one:\n\n> {}",
                plain::markdown(system)
            )
        });
        vec![
            "## Use".to_owned(),
            text,
            system.unwrap_or_default(),
            Vec::from_iter(differences).join("\n"),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_on_the_hub_count_as_data_sets() {
        assert_eq!(dataset_of("hf://datasets/a/b.c@main/d.jsonl").unwrap(), "a/b.c");
        for source in [
            "/home/a/b.txt",
            "https://a/b?token=c",
            "hf://datasets/a/b\nc: d",
            "hf://datasets/../b",
        ] {
            assert_eq!(dataset_of(source), None);
        }
    }
}
