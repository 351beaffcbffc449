//! The context, the end tokens and the system message that a run teaches its model.

use std::ops::Range;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use datasets::provenance::Pieces;
use datasets::{Dataset, Manifest, Vocabulary, manifest_path};
use observer::output::usage;
use observer::peer_dir::PeerDir;
use serde_json::json;
use trainer::checkpoint::Origin;
use trainer::config::ModelConfig;
use trainer::model::Layout;

use crate::chat::{TEMPLATE, adds_by_itself, asking_as_written, end_of_answer, shared_system, with_system};
use crate::model::vocabulary::{CHAT_KEY, GENERATION, generation};
use crate::peer_files::{SETS, dataset};
use crate::run_file::RunPlan;
use crate::trainer_config::{ORIGIN_KEY, START_KEY};

/// The most end tokens that a run adds to those of its vocabulary.
const MAX_ENDS: usize = 256;
/// So many sequences show how a run's conversations are written. If its text has no note of a system message, one counts as the
/// run's if all conversations in them have it.
const SAMPLED_SEQUENCES: u64 = 32;
/// Fewer conversations could have the same message by chance.
const FEWEST_CONVERSATIONS: u64 = 16;
/// A token counts as untrained if the nearest row is this close, as a share of the median distance. The end of an answer
/// has 0.016 in SmolLM2-135M, and 0.15 in its instruction-tuned version.
const UNTRAINED: f32 = 0.05;

/// Returns the origin of a peer's model, with what its run has added.
pub fn origin(dir: &PeerDir) -> Result<Origin> {
    let (model, seq_len) = match dir.protocol_8() {
        Some(settings) => (settings.model, settings.data.seq_len),
        None => dir.run_config().map(|run| (run.model, run.data.seq_len))?,
    };
    let stored = model.get(ORIGIN_KEY).cloned().map(toml::Value::try_into).transpose();
    // A stranger has written it, and it must not keep members from their model.
    let stored = stored.inspect_err(|_| {
        tracing::warn!("[model.origin] of the run cannot be read, so the model's context and end tokens may be wrong")
    });
    let mut origin: Origin = stored.ok().flatten().unwrap_or_default();
    let earlier = if model.contains_key(START_KEY) {
        origin.context
    } else {
        Some(0)
    };
    origin.context = earlier.map(|earlier| earlier.max(seq_len as usize));
    Ok(origin)
}

/// Stores the origin of its first model in a new run's settings, so that every member exports the same.
pub fn store_origin(plan: &RunPlan, predecessor: Option<&PeerDir>, config: &mut RunConfig) -> Result<()> {
    let (mut origin, theirs) = match (predecessor, &plan.from) {
        (Some(dir), _) => (origin(dir)?, Some(with_end_tokens(dir, &plan.tokenizer)?)),
        (None, Some(path)) => (
            Origin::of_path(path),
            crate::model::vocabulary::Vocabulary::of_path(path).known().cloned(),
        ),
        (None, None) => return Ok(()),
    };
    // A graph has its own configuration.
    origin.config.take_if(|_| plan.graph().is_some());
    origin.ends = theirs.map_or(Vec::new(), |theirs| theirs.ends().to_vec());
    origin.ends.retain(|token| !plan.tokenizer.ends().contains(token));
    if origin != Origin::default() {
        config
            .model
            .insert(ORIGIN_KEY.to_owned(), toml::Value::try_from(origin)?);
    }
    Ok(())
}

/// Returns whether a peer's text has conversations.
pub fn has_answers(dir: &PeerDir) -> bool {
    let sets = std::fs::read_dir(dir.data().join(SETS)).into_iter().flatten().flatten();
    let folders = sets.map(|set| set.path()).chain([dir.data()]);
    let mut manifests =
        folders.filter_map(|folder| Manifest::from_bytes(&std::fs::read(manifest_path(&folder)).ok()?).ok());
    manifests.any(|manifest| manifest.masked)
}

/// Returns the tokens that end the documents and the answers in a peer's text.
fn end_tokens(dir: &PeerDir, vocabulary: &Vocabulary) -> Vec<u32> {
    // With bytes, a line break ends a document, but no generated text.
    let of_document = vocabulary
        .end_of_document()
        .ok()
        .filter(|_| *vocabulary != Vocabulary::bytes());
    let of_answer = end_of_answer(vocabulary).filter(|end| has_answers(dir) && Some(*end) != of_document);
    of_document.into_iter().chain(of_answer).collect()
}

/// Returns a run's vocabulary, in which all that ends its documents and answers also ends a generated text. A base
/// model that learns conversations gets the template with which they were written. If they all have one system message,
/// the template adds it to a conversation without one. The template also asks for an answer as they are written.
pub fn with_end_tokens(dir: &PeerDir, vocabulary: &Vocabulary) -> Result<Vocabulary> {
    let earlier_ends = origin(dir)?.ends;
    // A predecessor that has learned conversations in bytes ends its answers with the last byte.
    let vocabulary = if has_answers(dir) || earlier_ends.contains(&u8::MAX.into()) {
        vocabulary.for_conversations()
    } else {
        vocabulary
    };
    let mut new = [earlier_ends, end_tokens(dir, vocabulary)].concat();
    new.truncate(MAX_ENDS);
    new.sort_unstable();
    new.dedup();
    new.retain(|token| !vocabulary.ends().contains(token));
    let has_answers = has_answers(dir);
    let mut keys = generation(vocabulary, &[vocabulary.ends(), &new].concat());
    if new.is_empty() && !has_answers && keys[CHAT_KEY] != true {
        return Ok(vocabulary.clone());
    }
    keys[CHAT_KEY] = json!(has_answers);
    let lacks_template = matches!(vocabulary.chat_template(), Ok(None)) && has_answers;
    let template = vocabulary.plain_template().filter(|_| lacks_template);
    let mut files = vocabulary.files().clone();
    files.extend(template.map(|text| (TEMPLATE.to_owned(), text)));
    files.insert(GENERATION.to_owned(), format!("{keys:#}\n"));
    let vocabulary = Vocabulary::from_files(files)?.by_rules(vocabulary.rules())?;
    let Some(data) = dir.run_config().ok().and_then(|run| dataset(dir, &run).ok()) else {
        return Ok(vocabulary);
    };
    // Every member has the held-out sequences, so all decide alike.
    let held_out = Some(data.manifest().held_out_sequences).filter(|count| *count > 0);
    let sequences = sample(&data, held_out.unwrap_or(u64::MAX));
    let as_written = asking_as_written(&vocabulary, &sequences).unwrap_or_else(|why| {
        tracing::warn!("the chat template asks otherwise than the model was trained: {why}");
        None
    });
    let vocabulary = as_written.unwrap_or(vocabulary);
    let noted = Pieces::open(&dir.data(), data.manifest())
        .ok()
        .and_then(|pieces| pieces.system());
    let system = match noted {
        Some(noted) => Some(noted).filter(|noted| !noted.is_empty() && !adds_by_itself(&vocabulary, noted)),
        None => shared_system(
            &vocabulary,
            &sample(&data, u64::MAX),
            data.manifest().documents.min(FEWEST_CONVERSATIONS) as usize,
        ),
    };
    let Some(system) = system else {
        return Ok(vocabulary);
    };
    Ok(with_system(&vocabulary, &system).unwrap_or_else(|_| {
        tracing::warn!(
            "the chat template cannot add the run's system message by itself; give that message with each question"
        );
        vocabulary
    }))
}

/// Returns at most `most` sequences of a text with conversations, beginning with the held-out ones.
fn sample(data: &Dataset, most: u64) -> Vec<Vec<u32>> {
    let manifest = data.manifest();
    let held_out = (0..manifest.held_out_sequences).map(|at| data.held_out(at));
    let all = held_out.chain((0..manifest.train_sequences).map(|at| data.train(at)));
    let count = if manifest.masked {
        most.min(SAMPLED_SEQUENCES)
    } else {
        0
    };
    Result::from_iter(all.take(count as usize)).unwrap_or_else(|_| {
        tracing::warn!(
            "this peer lacks the start of the run's text, so it cannot tell how the model has learned to be asked. If it has learned a system message, give that with each question"
        );
        Vec::new()
    })
}

/// Refuses an end token whose row in the model's head is almost that of another token. Adapters do not change the
/// head, so they can never prefer one of the two. `read` returns whole rows of the parameters.
pub fn must_know_ends(
    dir: &PeerDir,
    vocabulary: &Vocabulary,
    model: &ModelConfig,
    read: impl Fn(Range<usize>) -> Result<Vec<f32>>,
) -> Result<()> {
    const ROWS_AT_ONCE: usize = 1024;
    let vocabulary = if has_answers(dir) {
        vocabulary.for_conversations()
    } else {
        vocabulary
    };
    let layout = Layout::new(model);
    let head = layout.get("lm_head.weight").unwrap_or(&layout.entries[0]);
    let start_of = |row: usize| head.offset + row.min(model.vocab_size) * model.dim;
    let rows = |first: usize, count: usize| read(start_of(first)..start_of(first + count));
    let distance = |one: &[f32], other: &[f32]| {
        one.iter()
            .zip(other)
            .map(|(a, b)| (a - b) * (a - b))
            .sum::<f32>()
            .sqrt()
    };
    for token in end_tokens(dir, vocabulary) {
        let own = rows(token as usize, 1)?;
        if own.is_empty() {
            continue;
        }
        let mut distances = Vec::with_capacity(model.vocab_size);
        for first in (0..model.vocab_size).step_by(ROWS_AT_ONCE) {
            distances.extend(
                rows(first, ROWS_AT_ONCE)?
                    .chunks(model.dim)
                    .map(|row| distance(&own, row)),
            );
        }
        distances.sort_by(f32::total_cmp);
        if distances
            .get(1)
            .is_some_and(|nearest| *nearest <= UNTRAINED * distances[distances.len() / 2])
        {
            return Err(usage(format!(
                "the model has never been trained to write {:?}, which ends this run's texts, and LoRA cannot teach it: the model may not stop. Start from a model that knows this token, such as its instruction-tuned version, or train without LoRA. To train all the same, set accept_untrained_end = true",
                vocabulary.decode(&[token])
            )));
        }
    }
    Ok(())
}
