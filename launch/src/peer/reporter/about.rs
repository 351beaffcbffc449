//! Describes the run for the page of `murmur web`, which has no libtorch and so cannot size a model.

use std::sync::Arc;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use datasets::Manifest;
use datasets::provenance::Pieces;
use observer::about::{About, Decoder, RunNotice};
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::roles::Roles;
use tch::Device;
use trainer::codec::Codec;
use trainer::graph::Graph;
use trainer::placement::Placement;

use crate::device::GPU_RESERVE;
use crate::forecast::card::Card;
use crate::model::captured::{on_gpu, param_count};
use crate::model::learned::has_answers;
use crate::model::start_model::workload_of;
use crate::peer::resources::capacity::disk_for;
use crate::run_file::{codec_of, memory_of};
use crate::trainer_config::{start_root, trainer_of};

/// Number of the text's files that the page names.
const NAMED_FILES: usize = 3;
/// Maximum number of characters in such a name.
const LONGEST_NAME: usize = 120;

/// Writes `about.json` for the settings `config`. `text` describes the first data set.
pub(super) fn write(dir: &PeerDir, config: &RunConfig, graph: Option<&Arc<Graph>>, text: &Manifest) -> Result<()> {
    let (model, training) = trainer_of(config)?;
    let sources = Pieces::open(&dir.data(), text).ok();
    let files = || sources.iter().flat_map(Pieces::all).flat_map(|piece| &piece.list.files);
    let whole_on_gpu = |placement: Placement| on_gpu(&model, graph, &training, &placement.with_limits(1, true));
    let packed = workload_of(config, graph)?.packed_on(Device::Cuda(0));
    let gpu_bytes = whole_on_gpu(Device::Cuda(0).into()).min(whole_on_gpu(packed));
    let about = About {
        parameters: param_count(&model, graph) as u64,
        adapters: training
            .lora
            .or(graph.and_then(|graph| graph.lora()))
            .map(|_| model.trained_layout(&training).total as u64),
        decoder: model.decoder().ok().map(|shape| Decoder {
            family: format!("{:?}", shape.family),
            layers: shape.layers,
            dim: shape.dim,
        }),
        has_start: start_root(config)?.is_some(),
        seq_len: text.seq_len as u64,
        text_tokens: text.train_sequences.saturating_mul(text.seq_len as u64),
        files: files().count(),
        file_names: files().take(NAMED_FILES).map(|file| shown(&file.name)).collect(),
        cpu_bytes: memory_of(&model, &training),
        gpu_bytes: gpu_bytes.saturating_add(GPU_RESERVE),
        disk_bytes: disk_for(config, text.total_bytes().min(OwnSettings::default().data_cache()))?,
        upload_mbit: config
            .value("training.scale.line_mbit")
            .and_then(|mbit| mbit.as_float()),
        update_bytes: codec_of(&model, &training)?.max_total_bytes(),
        has_answers: has_answers(dir),
        notice: RunNotice::of(config),
        roles: Roles::of(config),
        usual_points_per_hour: Card::USUAL.points_per_hour(&workload_of(config, graph)?, config),
    };
    about.write(dir.path())
}

/// Returns a source's name for visitors. A URL loses its password and its query, which may be secret.
fn shown(name: &str) -> String {
    let name = match name.split_once("://") {
        Some(("http" | "https", rest)) => {
            let rest = rest.split(['?', '#']).next().unwrap_or_default();
            let host = rest.split('/').next().unwrap_or_default();
            &rest[host.rfind('@').map_or(0, |at| at + 1)..]
        }
        _ => name,
    };
    name.chars().take(LONGEST_NAME).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_source_is_short_and_has_no_secret() {
        assert_eq!(
            shown("https://me:secret@example.org/a@1.txt?key=secret"),
            "example.org/a@1.txt"
        );
        assert_eq!(shown("plays/why?.txt"), "plays/why?.txt");
        assert_eq!(shown(&"ü".repeat(1000)), "ü".repeat(LONGEST_NAME));
    }
}
