//! Answers to other peers' requests about the run and its records. Anybody may send a short request that needs a long
//! answer, so the event loop does not read the answers from the store itself: other threads do.

use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};

use crate::chain::ChainState;
use crate::config::AgreedConfig;
use crate::net::{Request, Response, SnapshotInfo, StatusInfo};
use crate::node::context::Context;
use crate::node::disk::snapshots::{is_certified, snapshots};
use crate::store::Store;
use crate::types::*;

/// Maximum number of records in one answer.
const MAX_RECORDS: u32 = 512;
/// Maximum size in bytes of the records in one answer to a member.
const MAX_BYTES: usize = 4 << 20;
/// Maximum size in bytes of the records in one answer to a stranger (a peer that is not a member). An answer takes
/// memory until it is sent, and strangers may receive slowly: 128 strangers with four requests each can take 128 MiB in
/// all.
const MAX_STRANGER_BYTES: usize = 256 << 10;
/// Maximum number of answers to members that are read from the store at once. Further requests wait.
const MEMBERS: usize = 2;
/// Maximum number of answers to strangers that are read from the store at once. Further requests wait.
const STRANGERS: usize = 1;

/// Reads answers from the store.
pub(in crate::node) struct Reader {
    /// The bytes of `run.toml`.
    config: Arc<[u8]>,
    members: Arc<Semaphore>,
    strangers: Arc<Semaphore>,
}

impl Reader {
    pub fn new(config: &AgreedConfig) -> Self {
        Self {
            config: config.text().as_bytes().into(),
            members: Arc::new(Semaphore::new(MEMBERS)),
            strangers: Arc::new(Semaphore::new(STRANGERS)),
        }
    }

    /// Answers a request from the store and the agreed state; with [`Response::Unknown`] if they do not contain the
    /// answer.
    pub fn answer(
        &self,
        context: &Context,
        chain: &ChainState,
        from: PeerId,
        request: Request,
        reply: oneshot::Sender<Response>,
    ) {
        let agreed = &chain.agreed;
        if request == Request::Status {
            let status = StatusInfo {
                run: agreed.run,
                branch: agreed.branch,
                round: agreed.round.next(),
                tip: agreed.record,
                tip_round: agreed.round,
            };
            let _gone = reply.send(Response::Status(status));
            return;
        }
        let (places, max_bytes) = match chain.is_active(&from) {
            true => (self.members.clone(), MAX_BYTES),
            false => (self.strangers.clone(), MAX_STRANGER_BYTES),
        };
        let (store, config, round) = (context.store.clone(), self.config.clone(), agreed.round);
        tokio::spawn(async move {
            // This fails only if the semaphore is closed, which never happens.
            let place = places.acquire_owned().await;
            if reply.is_closed() {
                return;
            }
            tokio::task::spawn_blocking(move || {
                let _gone = reply.send(read(&store, &config, round, max_bytes, request));
                drop(place);
            });
        });
    }
}

fn read(store: &Store, config: &[u8], round: Round, max_bytes: usize, request: Request) -> Response {
    match request {
        Request::RunConfig => Response::RunConfig(config.to_vec()),
        Request::Records { from, max } => {
            let records = store.base().and_then(|base| match base > Round(0) && from <= base {
                // The first record shows where this peer's records begin. A search for a fork goes on from there.
                true => store.records(base.next(), max.min(1), max_bytes),
                false => store.records(from, max.min(MAX_RECORDS), max_bytes),
            });
            Response::Records(records.unwrap_or_default())
        }
        Request::Record { hash } => Response::Record(store.by_hash(hash).ok().flatten().map(Box::new)),
        Request::Snapshot { at_most } => {
            let held = snapshots(store).into_iter().rev();
            let mut usable =
                held.filter(|entry| entry.round < round && entry.round <= at_most && is_certified(store, entry));
            match usable.next() {
                Some(entry) => Response::Snapshot(SnapshotInfo {
                    branch: entry.branch,
                    round: entry.round,
                    model_root: entry.model_root,
                    model_len: entry.model_len,
                }),
                None => Response::Unknown,
            }
        }
        Request::Status | Request::Speed { .. } | Request::Trace(_) | Request::Heartbeat(_) => Response::Unknown,
    }
}
