//! `--continue DIR`: a new run takes over the model, the place in the schedule and the points of another one.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::config::mix::DATA;
use coordinatorless::config::steering::SteeringConfig;
use coordinatorless::config::{Predecessor, RunConfig};
use coordinatorless::released::protocol_8;
use coordinatorless::store::Store;
use coordinatorless::types::{Hash, Round};
use datasets::Vocabulary;
use observer::carried::{self, Carried};
use observer::commands::ledger::state_after;
use observer::output::{Progress, count, quoted, thousands, usage};
use observer::peer_dir::{PeerDir, is_in_use, write_whole};
use observer::successor::Legacy;
use toml::{Table, Value};
use trainer::architecture::Architecture;
use trainer::optimizer::learning_rate;

use crate::ids::known_ids;
use crate::model::captured::read_graph;
use crate::model::source::{AnyModel, Installed};
use crate::peer_files::{ModelVersion, dataset, saved_version};
use crate::run_file::{Inherited, KindOptions, RunPlan, Text};
use crate::trainer_config::{model_of, planned_trainer_of, stored_tables};

/// The settings in `[training]` that mean the same in protocol 8. The others suited its codec.
const KEPT_OF_PROTOCOL_8: [&str; 6] = [
    "optimizer",
    "schedule",
    "grad_clip",
    "seq_len",
    "batch_sequences",
    "max_inner_steps",
];

/// The directory of a stopped run that can be continued.
pub(crate) struct Source {
    pub(super) dir: PeerDir,
    legacy: Legacy,
    version: ModelVersion,
    inherited: Inherited,
}

/// Reads the run file of a successor of the run in `from`. Returns no [`Source`] if `dir` holds the successor already:
/// it then needs its predecessor no more.
///
/// # Errors
/// The run cannot be continued, or not with these settings (exit code 2).
pub(super) fn plan(
    (run, sets, options): (&Path, &[String], KindOptions),
    from: &Path,
    dir: Option<&Path>,
    accepts_contested: bool,
) -> Result<(RunPlan, Option<Source>)> {
    if let Some(dir) = dir.map(PeerDir::new).filter(|dir| dir.run_file().is_file()) {
        let inherited = own_settings(&dir, &PeerDir::new(from))?;
        return Ok((RunPlan::load_with(run, sets, options, Some(&inherited))?, None));
    }
    let source = Source::open(from, accepts_contested).context("--continue")?;
    let plan = RunPlan::load_with(run, sets, options, Some(&source.inherited))?;
    Ok((plan, Some(source)))
}

/// Returns the first settings of the successor in `dir`, for comparing them with its run file.
fn own_settings(dir: &PeerDir, from: &PeerDir) -> Result<Inherited> {
    let config = dir.protocol_8().is_none().then(|| dir.run_config()).transpose()?;
    let named = match from.protocol_8() {
        Some(settings) => Some(settings.run),
        None => from.agreed_config().ok().map(|agreed| agreed.id()),
    };
    let predecessor = config.as_ref().and_then(RunConfig::predecessor);
    match config.zip(predecessor.filter(|predecessor| named.is_none_or(|run| run == predecessor.run))) {
        Some((config, predecessor)) => Ok(Inherited {
            text: Some(dir.data()),
            // Later members must not make the same digits ambiguous.
            members: known_ids(&config, None),
            sets: Vec::new(),
            ..inherit(dir, &config, predecessor)?
        }),
        None => Err(usage(format!(
            "{} already holds a run that does not continue the one in {}; a successor needs a directory of its own, so choose another --dir",
            dir.path().display(),
            from.path().display()
        ))),
    }
}

fn inherit(dir: &PeerDir, settings: &RunConfig, predecessor: Predecessor) -> Result<Inherited> {
    let (model, training) = planned_trainer_of(settings)?;
    let typed = settings.to_typed();
    Ok(Inherited {
        predecessor,
        training: stored_tables(&model, &training)?.1,
        graph: model.outline().map(|outline| read_graph(dir, outline)).transpose()?,
        model,
        tokenizer: Vocabulary::of_dataset(&dir.data(), &settings.data.tokenizer)?,
        end_tokens: settings.end_tokens(),
        stored: Table::try_from(settings)?,
        text: (!settings.training.contains_key(DATA)).then(|| dir.data()),
        mirrors: settings.data.mirrors.clone(),
        members: known_ids(settings, state_after(dir, None).ok().as_ref()),
        sets: typed.mix.further_sets().map(|(name, _)| name.to_owned()).collect(),
        steering: typed.steering,
    })
}

fn inherit_protocol_8(dir: &PeerDir, settings: &protocol_8::Settings, predecessor: Predecessor) -> Result<Inherited> {
    let mut file: Table = fs::read_to_string(dir.run_file())?.parse()?;
    let mut training: Table = file
        .remove("training")
        .map(Value::try_into)
        .transpose()?
        .unwrap_or_default();
    training.retain(|key, _| KEPT_OF_PROTOCOL_8.contains(&key));
    if let Some(Value::Table(optimizer)) = training.get_mut("optimizer") {
        optimizer.remove("weight_decay");
    }
    Ok(Inherited {
        predecessor,
        model: model_of(&settings.model).map(Architecture::Decoder)?,
        graph: None,
        tokenizer: Vocabulary::of_dataset(&dir.data(), &settings.data.tokenizer)?,
        training,
        end_tokens: None,
        stored: file,
        text: Some(dir.data()),
        mirrors: Vec::new(),
        members: Vec::new(),
        steering: SteeringConfig::default(),
        sets: Vec::new(),
    })
}

impl Source {
    fn open(path: &Path, accepts_contested: bool) -> Result<Self> {
        let (dir, shown) = (PeerDir::new(path), path.display());
        if !dir.run_file().is_file() || !path.join("records.redb").is_file() {
            return Err(usage(format!(
                "{shown} is not the directory of a peer that has trained: it lacks run.toml or records.redb. To start from an exported model, write model.from in the run file"
            )));
        }
        if is_in_use(path) {
            return Err(usage(format!(
                "the peer in {shown} is running, so its model and points still change; stop it first"
            )));
        }
        let legacy = Legacy::read(&dir, || state_after(&dir, None))?;
        if legacy.is_contested && !accepts_contested {
            return Err(usage(format!(
                "{shown} is on a contested branch: members with at most half of the votes went on alone, and the others may have continued elsewhere. Take the directory of one of the others. If they are gone for good, add --accept-contested; the points since the split then count as provisional"
            )));
        }
        let mut inherited = match (&legacy.settings, dir.protocol_8()) {
            (Some(settings), _) => inherit(&dir, settings, legacy.predecessor)?,
            (None, settings) => {
                inherit_protocol_8(&dir, &settings.context("run.toml has changed")?, legacy.predecessor)?
            }
        };
        inherited.steering.barred.extend(&legacy.banned);
        Ok(Self {
            version: last_model(&dir, &legacy)?,
            dir,
            legacy,
            inherited,
        })
    }

    /// Checks that the successor has something to train on, and tells the user what it takes over.
    ///
    /// # Errors
    /// The successor would end at once, or its text is not complete (exit code 2).
    pub fn introduce(&self, plan: &RunPlan, progress: Progress) -> Result<()> {
        let (legacy, predecessor) = (&self.legacy, &self.legacy.predecessor);
        let draft = plan.draft()?;
        if let Some(end) = draft.end_tokens().filter(|end| *end <= predecessor.tokens) {
            return Err(usage(format!(
                "the run would end after {}, and its predecessor has already trained on {}, which count. Raise training.schedule.total_tokens, or training.end_tokens if the run has it",
                count(end, "token"),
                thousands(predecessor.tokens)
            )));
        }
        self.must_have_text(plan)?;
        progress.line(&format!(
            "It continues the run {} after {} and {}, with an inner learning rate of {:.2e}, and carries over {}.",
            predecessor.run.short(),
            count(predecessor.trained_rounds, "trained round"),
            count(predecessor.tokens, "token"),
            learning_rate(&plan.training, predecessor.tokens),
            legacy.carried.in_words()
        ));
        let changes = self
            .inherited
            .differences(&stored_tables(&plan.model, &plan.training)?.1);
        if !changes.is_empty() {
            progress.line(&format!("It changes {}.", changes.join(", ")));
        }
        let steering = draft.to_typed().steering;
        if plan.choices.inherits("stewards") && !steering.stewards.is_empty() {
            progress.line(&format!(
                "It has {}; --set 'stewards=[]' gives it none.",
                count(steering.stewards.len() as u64, "steward")
            ));
        }
        if plan.choices.inherits("barred") {
            progress.line(&format!(
                "It bars {} that its predecessor has barred or banned; --set 'barred=[]' admits them.",
                count(steering.barred.len() as u64, "key")
            ));
        }
        if let Some(old) = &legacy.settings {
            warn_of_losses(old, &draft, plan);
        }
        Ok(())
    }

    /// Refuses the predecessor's text if this member has only the blocks that it has trained on. Nobody could serve the
    /// others.
    fn must_have_text(&self, plan: &RunPlan) -> Result<()> {
        let own = self.dir.data().canonicalize().ok();
        let is_same =
            matches!(&plan.text, Text::Paths(paths) if paths.iter().all(|path| path.canonicalize().ok() == own));
        let Some(settings) = self
            .legacy
            .settings
            .as_ref()
            .filter(|_| is_same && plan.mirrors.is_empty())
        else {
            return Ok(());
        };
        let data = dataset(&self.dir, settings)?;
        match data.verify().map_err(usage)?.missing {
            0 => Ok(()),
            _ if data.manifest().is_streamed() && data.held_out_sample(1).is_ok() => Ok(()),
            missing => Err(usage(format!(
                "{} lacks {} of the predecessor's text; name the text or `mirrors` in the run file, or take the founder's directory",
                self.dir.data().display(),
                count(missing, "block")
            ))),
        }
    }

    /// Copies the model, the points and the member's key to the successor's directory.
    ///
    /// # Errors
    /// The model is damaged or has changed, or the disk fails.
    pub fn install(&self, plan: &RunPlan, dir: &PeerDir) -> Result<Installed> {
        let model = AnyModel::unread_in_dir(&self.dir)?;
        if model.loaded.version != Some(self.version) {
            return Err(usage(format!(
                "--continue: the model in {} has just changed; stop its peer, and try again",
                self.dir.path().display()
            )));
        }
        let points = self.legacy.carried.to_bytes();
        if points.len() as u64 > carried::MAX_BYTES {
            return Err(usage(format!(
                "--continue: {} are more than a run can carry over; start from an export with model.from",
                self.legacy.carried.in_words()
            )));
        }
        write_whole(&Carried::path(dir), &points)?;
        // The carried points belong to the member's id, so the founder keeps it.
        let key = self.dir.path().join("key");
        if key.is_file() {
            datasets::copy_file(&key, &dir.path().join("key"))
                .with_context(|| format!("cannot copy {}", key.display()))?;
        }
        Installed::new(plan, model, None, dir)
    }
}

/// Warns of the protections that a successor lacks.
fn warn_of_losses(old: &RunConfig, new: &RunConfig, plan: &RunPlan) {
    let is_open = |config: &RunConfig| config.to_typed().steering.open;
    let losses = [
        (
            !old.to_typed().steering.inviters.is_empty() && !is_open(old) && is_open(new),
            "was private, and this run serves its model and text to everybody with the ticket; --private keeps a successor private",
        ),
        (
            ChainState::genesis(old).has_absent_deciders() && !plan.has_validators(),
            "began under rules by which absent members kept their say, and in this run the members that are online decide everything; if they do not trust each other, add --set validators=self",
        ),
        (
            !old.to_typed().steering.stewards.is_empty() && plan.has_validators(),
            "had stewards, and this run has none, because each validator votes for itself",
        ),
        (
            plan.choices.inherits("self_repair"),
            "had no self-repair, so this run has none either; self_repair = true turns it on",
        ),
    ];
    for (_, loss) in losses.iter().filter(|(is_lost, _)| *is_lost) {
        tracing::warn!("the predecessor {loss}");
    }
}

/// Returns the version of the saved model, which must be the model after the last record.
fn last_model(dir: &PeerDir, legacy: &Legacy) -> Result<ModelVersion> {
    let last = legacy.predecessor.round;
    // The last record names the model before its round, which stays if the round has no work and restores no model.
    let is_unchanged = |root: Hash| -> Result<bool> {
        if legacy.settings.is_none() {
            return Ok(false);
        }
        let record = Store::open_read_only(dir.path())?.record(Round(last))?;
        Ok(record.map(|decided| decided.record).is_some_and(|record| {
            record.model_root == root && record.work().next().is_none() && record.amendment().is_none()
        }))
    };
    let has = match saved_version(dir) {
        Some(saved) if saved.round == last || is_unchanged(saved.model_root)? => return Ok(saved),
        Some(saved) => format!("the model of round {}", saved.round),
        None => "no model".to_owned(),
    };
    let remedy = match legacy.settings {
        Some(_) => format!(
            "`murmur join --dir {} --rounds {last}` saves the last one",
            quoted(dir.path())
        ),
        None => "Take the directory of another member, or start from an export with model.from".to_owned(),
    };
    Err(usage(format!(
        "{} has saved {has}, and its records go up to round {last}. {remedy}",
        dir.path().display()
    )))
}
