//! Opens a folder of adapters together with the model that they adapt.

use std::path::{Path, PathBuf};

use anyhow::Result;
use observer::output::usage;
use observer::peer_dir::{DirArg, PeerDir};
use trainer::architecture::Architecture;
use trainer::checkpoint::ImportError;
use trainer::checkpoint::adapters::{Peft, has_only_adapters};
use trainer::model::Layout;

use super::AnyModel;
use crate::model::base_model::{BaseModel, Place, keeper_of};
use crate::model::captured::read_graph;
use crate::model::hub::{is_model_file, on_disk};
use crate::model::start_model::StartModel;
use crate::model::vocabulary::Vocabulary;
use crate::model::{capturing, learned};
use crate::trainer_config::trainer_of;

/// The model is the first of these: the one in the same folder, that of the peer which has kept the adapters, the one that
/// they name, and that of the peer in `dir`.
///
/// # Errors
/// The model is not found, or the adapters do not fit it (exit code 2).
pub(super) fn open(folder: &Path, dir: &DirArg, tokens: usize) -> Result<AnyModel> {
    let refused = |error: ImportError| usage(format!("--model: {error}"));
    let peft = Peft::open(folder).map_err(refused)?;
    // The peer may have got the model from other peers, and have no way to the Hub.
    let starts_from_named = |peer: &PeerDir| {
        let start = BaseModel::of_peer(peer).start_on_hub();
        start.is_some() && start == peft.base.clone().zip(peft.revision.clone())
    };
    let given = dir.dir.as_ref().and_then(|dir| PeerDir::find(Some(dir)).ok());
    let keeper = keeper_of(folder).or(given.filter(starts_from_named));
    let mut any = match (keeper, named_model(&peft), &dir.dir) {
        _ if !has_only_adapters(folder) => match capturing::is_needed(folder, true) {
            true => AnyModel::captured(folder, Some(peft.lora), tokens)?,
            false => AnyModel::decoder_at(folder, "--model")?,
        },
        (Some(keeper), ..) => start_of(&keeper)?.found_in(Place::Run(keeper)),
        (None, Some(named), _) => match on_disk(&named, is_model_file, "the model of these adapters")? {
            path if capturing::is_needed(&path, true) => AnyModel::captured(&path, Some(peft.lora), tokens)?,
            path => AnyModel::unread_at(&path, "the model of these adapters")?,
        },
        (None, None, Some(dir)) => {
            let peer = PeerDir::find(Some(dir))?;
            start_of(&peer)?.found_in(Place::Run(peer))
        }
        (None, None, None) => {
            let named = peft.base.as_ref().map(|base| format!(" ({base:?})"));
            return Err(usage(format!(
                "--model: {} has only adapters, and their model{} is not on this machine. Add --dir with a peer of their run, or name the model as base_model_name_or_path in adapter_config.json",
                folder.display(),
                named.unwrap_or_default()
            )));
        }
    };
    match any.graph().map(|graph| (graph.lora(), Layout::of_graph(graph))) {
        None => any.merge(
            peft.lora,
            peft.for_decoder(any.loaded.architecture.decoder()?).map_err(refused)?,
        )?,
        Some((lora, layout)) if lora == Some(peft.lora) => any.loaded.params = peft.values(&layout).map_err(refused)?,
        Some(_) => {
            return Err(usage(
                "--model: these adapters have another rank or alpha than their captured model",
            ));
        }
    }
    if folder.join("tokenizer.json").exists() {
        any.loaded.vocabulary = Vocabulary::of_path(folder);
    }
    Ok(any.found_in(Place::Path(folder.to_owned())))
}

/// Returns the folder or the address of the model that adapters name.
fn named_model(peft: &Peft) -> Option<PathBuf> {
    let base = peft.base.as_ref()?;
    if Path::new(base).is_dir() {
        return Some(base.into());
    }
    let (owner, name) = base.split_once('/')?;
    let is_on_hub = !owner.is_empty() && !owner.starts_with(['.', '~']) && !name.contains('/');
    let revision = peft.revision.as_ref().map(|revision| format!("@{revision}"));
    is_on_hub.then(|| format!("hf://{base}{}", revision.unwrap_or_default()).into())
}

/// Opens the model from which a peer's run has started.
fn start_of(dir: &PeerDir) -> Result<AnyModel> {
    let run = dir.run_config()?;
    let no_start = || {
        usage(format!(
            "--model: the run in {} began with random weights, so it has no model for adapters",
            dir.path().display()
        ))
    };
    let start = StartModel::of(&run)?.ok_or_else(no_start)?;
    let vocabulary = Vocabulary::Known(learned::with_end_tokens(
        dir,
        &crate::peer_files::vocabulary(dir, &run)?,
    )?);
    let (model, _) = trainer_of(&run)?;
    if let Architecture::Graph(outline) = &model {
        return Ok(AnyModel::of_graph(
            read_graph(dir, outline)?,
            start.load(dir)?,
            vocabulary,
        ));
    }
    Ok(AnyModel::of_stored(
        start.open(dir)?,
        "--model",
        vocabulary,
        learned::origin(dir)?,
    ))
}
