//! `murmur export`.

mod card;
mod staging;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use coordinatorless::types::Round;
use observer::output::{must_be_new, quoted, thousands, usage};
use observer::peer_dir::PeerDir;
use observer::{repairs, slots};
use trainer::checkpoint::Dtype;
use trainer::checkpoint::gguf_writer::FileType;

use self::card::{Card, Library, Run};
use crate::chat::learned_system;
use crate::model::base_files::is_legal;
use crate::model::base_model::BaseModel;
use crate::model::captured::read_graph;
use crate::model::capturing;
use crate::model::folder::ModelFolder;
use crate::model::gguf::{self, GgufExport, MODELFILE, name_in_ollama};
use crate::model::learned::with_end_tokens;
use crate::model::source::{AnyModel, ModelArgs};
use crate::model::vocabulary::Vocabulary;
use crate::peer::compute::checkpoints::better_model;
use crate::peer_files::{ModelVersion, load_model, vocabulary};
use crate::run_file::{QWEN_TOKENIZER_FORCED, forces_other_tokenizer};
use crate::trainer_config::trainer_of;

const NOT_BUILT_IN: &str = "this model is a captured module or of a family that is not built in, and Murmur writes GGUF only for llama, qwen2, qwen3 and gpt2";

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    pub source: ModelArgs,
    /// The folder to write, new or empty.
    pub out: PathBuf,
    /// Write numbers of this type; f16 and q8_0 need --gguf [default: f16 with --gguf; else as in the files of --model, and f32 for a peer's model].
    #[arg(long, value_name = "TYPE", value_parser = ["f32", "bf16", "f16", "q8_0"])]
    pub precision: Option<String>,
    /// Write only the adapters of a run with LoRA, as a folder that `peft` loads.
    #[arg(long, conflicts_with_all = ["model", "precision"])]
    pub adapters: bool,
    /// Write a GGUF file for llama.cpp and a Modelfile for Ollama, in place of a Hugging Face folder.
    #[arg(long, conflicts_with = "adapters")]
    gguf: bool,
    /// Export even if llama.cpp, Ollama or transformers would give ordinary texts other results than the trained model.
    #[arg(long)]
    accept_differences: bool,
}

impl ExportArgs {
    /// Refuses these differences from training, unless the user has accepted them.
    fn must_accept(&self, differences: &[String]) -> Result<()> {
        if self.accept_differences || differences.is_empty() {
            return Ok(());
        }
        let other_format = if self.gguf {
            ", or leave out --gguf to get a Hugging Face folder"
        } else {
            ""
        };
        Err(usage(format!(
            "the export would not compute what was trained, so nothing was written. {} Add --accept-differences to export it all the same{other_format}",
            differences.join(" ")
        )))
    }
}

/// Writes config.json, model.safetensors, generation_config.json and, if the vocabulary is known, tokenizer.json. Adds
/// the base model's licence, a card, and the list of contributors if the model is a run's own.
pub fn run(args: &ExportArgs) -> Result<()> {
    must_be_new(&args.out, "OUT")?;
    let written = staging::fill(&args.out, |folder| {
        let mut written = match (args.adapters, args.gguf) {
            (true, _) => write_adapters(slots::find(&args.source.dir)?, folder)?,
            (false, true) => write_gguf(args, folder)?,
            (false, false) => write_folder(args, folder)?,
        };
        written.add_credits(folder)?;
        Ok(written)
    })?;
    written.tell(&args.out);
    Ok(())
}

/// A model that has been written.
struct Written {
    library: Library,
    parameters: usize,
    base: BaseModel,
    run: Option<Run>,
    /// The system message that the chat template adds.
    system: Option<String>,
    /// Lines for the user about what the folder has or lacks.
    notes: Vec<String>,
    /// The ways in which the programs that open the folder differ from training.
    differences: Vec<String>,
}

impl Written {
    fn of(any: &AnyModel, source: &ModelArgs, library: Library) -> Result<Self> {
        let run = |version: ModelVersion| Run::after(slots::find(&source.dir)?, Round(version.round));
        let published = any.graph().filter(|graph| graph.is_published());
        Ok(Self {
            library,
            parameters: published.map_or(any.layout().total, |graph| graph.weight_count()),
            base: any.base_model(),
            run: any.loaded.version.map(run).transpose()?,
            system: any.loaded.vocabulary.known().and_then(learned_system),
            notes: Vec::new(),
            differences: Vec::new(),
        })
    }

    fn name_in_ollama(&self) -> String {
        name_in_ollama(self.run.as_ref().map_or("model", |run| &run.name))
    }

    /// Adds the base model's files, the list of contributors and the card.
    fn add_credits(&mut self, folder: &Path) -> Result<()> {
        let mut credits = Vec::from_iter(self.add_base_files(folder)?);
        match &self.run {
            Some(run) => credits.extend(run.write_contributors(folder, &mut self.notes)?),
            None if self.base.is_empty() => return Ok(()),
            None => {}
        }
        let card = Card {
            library: self.library,
            base: &self.base,
            run: self.run.as_ref(),
            name_in_ollama: &self.name_in_ollama(),
            system: self.system.as_deref(),
            differences: &self.differences,
            credits: &credits,
        };
        card.write(folder)
    }

    /// Copies the base model's files, and returns the card's paragraph about its licence.
    fn add_base_files(&mut self, folder: &Path) -> Result<Option<String>> {
        let missing = self.base.copy_files(folder)?;
        if !missing.is_empty() {
            self.notes.push(format!(
                "It lacks the base model's {}, which this peer never got or has lost. Copy what is missing from that model before you publish the folder.",
                missing.join(", ")
            ));
        }
        let entries = std::fs::read_dir(folder)?.flatten();
        let mut legal = Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
        legal.retain(|name| is_legal(name));
        legal.sort();
        if !legal.is_empty() {
            let links = Vec::from_iter(legal.iter().map(|name| format!("[`{name}`]({name})")));
            return Ok(Some(format!(
                "The base model came with these terms: {}.",
                links.join(", ")
            )));
        }
        if let Some(name) = self.base.license.get("license") {
            return Ok(Some(format!("The base model has the licence `{name}`.")));
        }
        if !self.run.as_ref().is_some_and(Run::has_foreign_start) {
            return Ok(None);
        }
        self.notes.push("It has no licence, because this peer never got a licence file of the base model. Look up that model's terms, and add them before you publish the folder.".to_owned());
        Ok(Some(
            "The exporting member had no licence file of the base model, whose terms may apply.".to_owned(),
        ))
    }

    fn tell(&self, out: &Path) {
        let (what, verb) = match self.library {
            Library::Peft => ("adapters", "are"),
            _ => ("model", "is"),
        };
        let round = self.run.as_ref().map(|run| format!(" of round {}", run.shown_round()));
        println!(
            "The {what}{} ({} parameters) {verb} in {}.",
            round.unwrap_or_default(),
            thousands(self.parameters as u64),
            out.display()
        );
        if let Some(run) = &self.run {
            tell_of_repairs(&run.dir);
            if let Some(better) = better_model(&run.dir) {
                println!("{better}");
            }
        }
        if let Some(system) = &self.system {
            let also = if self.library == Library::Gguf {
                ", also in Ollama"
            } else {
                ""
            };
            println!(
                "Its chat template adds the system message of its training to each chat without one{also}: {system:?}"
            );
        }
        self.notes.iter().for_each(|note| println!("{note}"));
        for difference in &self.differences {
            tracing::warn!("{difference}");
        }
        if self.library == Library::Gguf {
            let (name, modelfile) = (self.name_in_ollama(), quoted(&out.join(MODELFILE)));
            println!("To chat with it:\n  ollama create {name} -f {modelfile}\n  ollama run {name}");
        }
    }
}

fn write_folder(args: &ExportArgs, folder: &Path) -> Result<Written> {
    let dtype = match args.precision.as_deref() {
        None => None,
        Some("bf16") => Some(Dtype::Bf16),
        Some(name @ ("f16" | "q8_0")) => {
            return Err(usage(format!(
                "--precision {name}: only a GGUF file has this type; add --gguf, or choose f32 or bf16"
            )));
        }
        Some(_) => Some(Dtype::F32),
    };
    let any = AnyModel::unread(&args.source)?;
    let mut written = Written::of(&any, &args.source, Library::Transformers)?;
    match &any.loaded.vocabulary {
        Vocabulary::None(why) => written.notes.push(format!("It has no tokenizer.json: {why}")),
        Vocabulary::Known(vocabulary)
            if any
                .loaded
                .architecture
                .decoder()
                .is_ok_and(|model| forces_other_tokenizer(model, vocabulary)) =>
        {
            written.differences.push(QWEN_TOKENIZER_FORCED.to_owned());
        }
        Vocabulary::Known(_) => {}
    }
    args.must_accept(&written.differences)?;
    any.export(dtype.unwrap_or(any.loaded.dtype), folder)?;
    if !folder.join("config.json").exists() {
        written.library = Library::None;
    }
    Ok(written)
}

fn write_gguf(args: &ExportArgs, folder: &Path) -> Result<Written> {
    // Opening such a model would capture it first, which takes Python and time.
    let is_foreign = |path: &Path| path.join("config.json").is_file() && capturing::is_needed(path, false);
    if args.source.model.as_deref().is_some_and(is_foreign) {
        return Err(gguf::refusal(NOT_BUILT_IN));
    }
    let any = AnyModel::unread(&args.source)?;
    let vocabulary = match &any.loaded.vocabulary {
        _ if any.graph().is_some() => return Err(gguf::refusal(NOT_BUILT_IN)),
        Vocabulary::None(why) => return Err(gguf::refusal(&format!("the model has no readable tokenizer ({why})"))),
        Vocabulary::Known(vocabulary) => vocabulary,
    };
    let mut written = Written::of(&any, &args.source, Library::Gguf)?;
    let export = GgufExport {
        config: any.loaded.architecture.decoder()?,
        context: any.learned_context().unwrap_or(any.loaded.architecture.context()),
        vocabulary,
        file_type: match args.precision.as_deref() {
            Some("f32") => FileType::F32,
            Some("bf16") => FileType::Bf16,
            Some("q8_0") => FileType::Q8_0,
            _ => FileType::F16,
        },
        license: written.base.license.get("license").map(String::as_str),
    };
    let (files, differences) = export.translate()?;
    args.must_accept(&differences.major)?;
    written.differences = [differences.major, differences.minor].concat();
    files.write(folder, |rows| any.values(rows))?;
    Ok(written)
}

fn write_adapters(dir: PeerDir, out: &Path) -> Result<Written> {
    let run = dir.run_config()?;
    let (config, training) = trainer_of(&run)?;
    let graph = config.outline().map(|outline| read_graph(&dir, outline)).transpose()?;
    let Some(lora) = training.lora.or(graph.as_ref().and_then(|graph| graph.lora())) else {
        return Err(usage(match graph {
            Some(_) => {
                "--adapters: Murmur has added none to this run's model; leave the option out to get all its tensors"
            }
            None => "--adapters: this run trains the whole model, so it has none; leave the option out",
        }));
    };
    let (agreed, ModelVersion { round, .. }) = load_model(&dir, &config.agreed_layout(&training))?;
    let parameters = config.trained_layout(&training).total;
    let vocabulary = with_end_tokens(&dir, &vocabulary(&dir, &run)?)?;
    let folder = ModelFolder {
        path: out,
        vocabulary: Some(&vocabulary),
    };
    match &graph {
        Some(graph) => folder.write_adapters_of_graph(&dir, graph, &agreed[..parameters])?,
        None => folder.write_adapters(&dir, config.decoder()?, lora, &agreed[..parameters])?,
    }
    let base = BaseModel::of_run(&dir, &run);
    let note = base.start_on_hub().is_none().then(|| {
        "They name no base model, because peft finds it nowhere on the Hub. Give it to PeftModel.from_pretrained, or leave out --adapters to get a whole model.".to_owned()
    });
    Ok(Written {
        library: Library::Peft,
        parameters,
        base,
        run: Some(Run::after(dir, Round(round))?),
        system: learned_system(&vocabulary),
        notes: Vec::from_iter(note),
        differences: Vec::new(),
    })
}

fn tell_of_repairs(dir: &PeerDir) {
    if let Some(repairs) = repairs::of_peer(dir.path()) {
        println!("{repairs}");
    }
}
