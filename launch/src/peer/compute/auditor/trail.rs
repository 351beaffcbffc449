//! The auditor's model that trails the agreed one. An audit starts from it, and so applies a few records instead of all since
//! the last snapshot.

use anyhow::Result;
use coordinatorless::node::ModelSource;
use coordinatorless::types::{Hash, Round};

use crate::peer::context::{ReadShards, RunContext};
use crate::peer::resources::memory;
use crate::peer::round_start::RoundStart;

/// The trailing model is kept only while this many copies fit into the free memory. An audit takes one more, and a streamed round three.
const SPARE_MODELS: u64 = 5;

/// Returns the free bytes that the trailing model needs, if the agreed state has so many values.
pub fn room(values: usize) -> u64 {
    SPARE_MODELS * 4 * values as u64
}

/// An agreed state with its root.
#[derive(Default)]
pub(super) struct Trail(Option<(Hash, Vec<f32>)>);

impl Trail {
    /// Returns the start of the round after `source`. `oldest` is the first round whose start a waiting audit needs.
    ///
    /// # Errors
    /// See [`RunContext::round_start`].
    pub fn round_start(
        &mut self,
        context: &RunContext,
        source: &ModelSource,
        read: ReadShards<'_>,
        oldest: Round,
    ) -> Result<RoundStart> {
        let records = &source.records;
        let root_before = |at: usize| records[at].decided.record.model_root;
        let held = self.0.take().and_then(|(root, agreed)| {
            let at = (0..records.len()).rfind(|at| root_before(*at) == root)?;
            // A damaged model must not outlast the next snapshot, and accuse honest members.
            (context.root(&agreed) == root).then_some((at, agreed))
        });
        let has_room = memory::free().is_some_and(|free| free.bytes >= room(context.agreed.total));
        let (mut at, mut agreed) =
            held.map_or_else(|| context.checked_snapshot(source).map(|agreed| (0, agreed)), Ok)?;
        tracing::debug!(records = records.len() - at, "the audit's model needs outer steps");
        if has_room && !records.is_empty() {
            // The optimizer's start follows from the last record before a round, so that record stays unapplied.
            while at + 1 < records.len() && records[at + 1].decided.record.slot.round < oldest {
                context.apply(&mut agreed, &read(&records[at])?)?;
                at += 1;
            }
            self.0 = Some((root_before(at), agreed.clone()));
        }
        context.start_after(agreed, &records[at..], read)
    }
}
