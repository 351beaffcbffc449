//! Requests to a single peer, and its responses.
//!
//! Each request has its own bidirectional stream, with `length u32 LE | canonical rkyv` in both directions. Requests
//! are small, responses have at most [`wire::MAX_RECORDS`](crate::wire::MAX_RECORDS) bytes, and each peer may have four
//! requests open at this peer. Timeouts end streams of peers that send or receive too slowly.
//!
//! A request of a kind that this release does not know gets [`Response::Unknown`], so a new kind needs no new protocol.
//! `rkyv` gives all variants of an enum one size, and numbers them in order. So a new variant comes last, and keeps
//! large contents in a `Box`.
//!
//! Requests about the run's past, and their answers, are bytes that this module does not decode. They end with
//! [`PAST`], in which other releases see a request of an unknown kind.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::BytesMut;
use futures::future::BoxFuture;
use iroh::endpoint::{Connection, RecvStream, SendStream};
use iroh::protocol::{AcceptError, ProtocolHandler};
use rkyv::{Archive, Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::book::Book;
use super::endpoint::{Gate, MAX_STRANGERS, peer_id};
use super::pace::Pace;
use super::pool::Pool;
use super::{NetError, NetEvent, text_of};
use crate::chain::trace_proof::{TraceRequest, TraceResponse};
use crate::types::{Branch, CertifiedRecord, Hash, PeerId, Round, RunId};
use crate::wire::{Canonical, MAX_RECORDS, WireError};

/// Longest request, in bytes.
const MAX_REQUEST: usize = 4096;
/// Maximum number of open requests of one peer.
const MAX_AT_ONCE: usize = 4;
/// While this many peers have open requests, further strangers (peers that are not members) are refused, but members
/// are not. An audited member that does not answer loses points, so strangers must never keep it from answering.
const MAX_PEERS: usize = 2 * MAX_STRANGERS;
/// Timeout for receiving a request.
const ASKING: Duration = Duration::from_secs(5);
/// Timeout for the response of the driver (the node's event loop), and for sending it.
const ANSWERING: Duration = Duration::from_secs(60);
/// The lowest rate at which a list of records continues to arrive, in bytes per second. The longest list then takes
/// four minutes.
const RECORDS_RATE: u32 = 32 << 10;
/// Timeout for opening a connection.
const OPENING: Duration = Duration::from_secs(4);
/// Bytes read at a time.
const CHUNK: usize = 64 << 10;

/// Number of variants of [`Request`].
const KINDS: u8 = 8;
/// The end of a request about the past, and of its answer.
const PAST: [u8; size_of::<ArchivedRequest>()] = [0xf5; size_of::<ArchivedRequest>()];
/// The end of a request with a new peer's address card, and of the answer with other peers' cards.
pub(super) const INTRODUCE: [u8; size_of::<ArchivedRequest>()] = [0xe7; size_of::<ArchivedRequest>()];

/// Answers a request about the past. It gets the asking peer, and whether that is a member.
pub(crate) type AnswerPast = Arc<dyn Fn(Vec<u8>, PeerId, bool) -> BoxFuture<'static, Option<Vec<u8>>> + Send + Sync>;

/// The [`AnswerPast`] of a peer, once its node runs.
#[derive(Clone, Default)]
pub(super) struct PastServer(Arc<OnceLock<AnswerPast>>);

impl std::fmt::Debug for PastServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PastServer")
    }
}

impl PastServer {
    pub fn serve(&self, answer: AnswerPast) {
        self.0.get_or_init(|| answer);
    }

    async fn answer(&self, question: &[u8], from: PeerId, is_member: bool) -> Option<Vec<u8>> {
        let answer = timeout(ANSWERING, self.0.get()?(question.to_vec(), from, is_member)).await;
        Some([&answer.ok()??[..], &PAST].concat())
    }
}

/// A request to one peer.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// The peer's branch (its continuation of the run after a split), round and latest record.
    Status,
    /// The run's configuration.
    RunConfig,
    /// Records of the peer's branch, each with its certificate: the votes that decided it.
    Records {
        /// The first round.
        from: Round,
        /// Maximum number of records to return.
        max: u32,
    },
    /// The peer's latest snapshot at or before a round (snapshots, R17).
    Snapshot {
        /// The last round whose snapshot the requester can use. With short rounds, the peer's latest snapshot may
        /// always be newer than the records that the requester has.
        at_most: Round,
    },
    /// The record with this hash.
    Record { hash: Hash },
    /// The peer's trace (loss and gradient norm of each training step) of a round that the requester audits (verdicts,
    /// R25).
    Trace(TraceRequest),
    /// The newest heartbeat of this member that the peer has heard, if the member is alive.
    Heartbeat(PeerId),
    /// The opening of a speed test: the data that proves the tested member's result.
    Speed {
        branch: Branch,
        /// The round of the record that requested the test.
        requested_in: Round,
        /// The tested member.
        member: PeerId,
    },
}

impl Request {
    /// Decodes a request. Returns `None` if it is of a kind that a later release has added.
    fn read(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        // The part of fixed size comes last, and begins with the number of the variant.
        let start = bytes.len().checked_sub(size_of::<ArchivedRequest>());
        match start.is_some_and(|start| bytes[start] >= KINDS) {
            true => Ok(None),
            false => Self::from_canonical(bytes).map(Some),
        }
    }
}

/// A peer's position in the run.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct StatusInfo {
    pub run: RunId,
    pub branch: Branch,
    /// The round in progress.
    pub round: Round,
    /// Hash of the latest certified record.
    pub tip: Hash,
    /// The round of `tip`.
    pub tip_round: Round,
}

/// A snapshot, whose contents are fetched as a blob. The receiver checks the root hash against a certified record.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotInfo {
    pub branch: Branch,
    /// The last round that the snapshot includes.
    pub round: Round,
    pub model_root: Hash,
    /// Length of the model in bytes.
    pub model_len: u64,
}

/// A response to a [`Request`].
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum Response {
    Status(StatusInfo),
    /// The bytes of `run.toml`.
    RunConfig(Vec<u8>),
    /// Consecutive records, oldest first. Fewer than requested if one response cannot contain all.
    Records(Vec<CertifiedRecord>),
    Snapshot(SnapshotInfo),
    Record(Option<Box<CertifiedRecord>>),
    Trace(TraceResponse),
    Speed(Vec<u8>),
    /// The heartbeat as a frame (encoded message), which contains the member's signature.
    Heartbeat(Vec<u8>),
    /// The peer does not have what the request asks for.
    Unknown,
}

impl Response {
    /// Encodes the response. Halves a list of records until it fits.
    fn fitting(mut self) -> Vec<u8> {
        loop {
            let bytes = self.to_canonical();
            if bytes.len() <= MAX_RECORDS {
                return bytes;
            }
            self = match self {
                Self::Records(mut records) if records.len() > 1 => {
                    records.truncate(records.len() / 2);
                    Self::Records(records)
                }
                _ => Self::Unknown,
            };
        }
    }
}

/// Sends a request to `peer` and waits for the response, for at most `deadline` in all. Records and the opening of
/// a speed test may be megabytes long, so they may take longer while they keep arriving.
pub(super) async fn ask(
    pool: &Pool,
    peer: PeerId,
    request: &Request,
    deadline: Duration,
) -> Result<Response, NetError> {
    let late = || NetError::Timeout { peer, limit: deadline };
    let exchange = async {
        let bytes = exchange(pool, peer, &request.to_canonical(), deadline).await?;
        let response = Response::from_canonical(&bytes).map_err(|error| NetError::BadAnswer {
            peer,
            reason: error.to_string(),
        })?;
        match (&response, request) {
            (Response::Records(records), Request::Records { max, .. }) if records.len() > *max as usize => {
                let reason = format!("expected at most {max} records, found {}", records.len());
                Err(NetError::BadAnswer { peer, reason })
            }
            _ => Ok(response),
        }
    };
    match request {
        Request::Records { .. } | Request::Record { .. } | Request::Speed { .. } => exchange.await,
        _ => timeout(deadline, exchange).await.map_err(|_| late())?,
    }
}

/// Sends a request about the past. Returns `None` if the peer has no answer.
pub(super) async fn ask_past(
    pool: &Pool,
    peer: PeerId,
    question: &[u8],
    deadline: Duration,
) -> Result<Option<Vec<u8>>, NetError> {
    let answer = exchange(pool, peer, &[question, &PAST].concat(), deadline).await?;
    Ok(answer.strip_suffix(&PAST).map(<[u8]>::to_vec))
}

/// Sends an encoded request and reads the response. It may take longer than `deadline` while it keeps arriving.
pub(super) async fn exchange(
    pool: &Pool,
    peer: PeerId,
    question: &[u8],
    deadline: Duration,
) -> Result<Vec<u8>, NetError> {
    let late = || NetError::Timeout { peer, limit: deadline };
    let mut pace = Pace::at_least(RECORDS_RATE, deadline);
    let sent = async {
        let connection = pool.get(peer, OPENING.min(deadline)).await?;
        let lost = |reason: String| NetError::Unreachable { peer, reason };
        let (mut send, receive) = connection.open_bi().await.map_err(|error| lost(text_of(error)))?;
        write(&mut send, question).await.map_err(lost)?;
        Ok::<_, NetError>((connection, receive))
    };
    let (_connection, mut receive) = pace.wait(sent).await.ok_or_else(late)??;
    let bytes = read(&mut receive, MAX_RECORDS, &mut pace).await;
    bytes.map_err(|error| error.into_net(peer, deadline))
}

/// Receives requests and sends responses.
#[derive(Clone, Debug)]
pub(super) struct Answerer {
    events: mpsc::Sender<NetEvent>,
    gate: Gate,
    permits: Arc<Permits>,
    past: PastServer,
    book: Arc<Book>,
}

/// The number of open requests of each peer.
#[derive(Debug, Default)]
struct Permits(Mutex<HashMap<PeerId, usize>>);

impl Permits {
    fn counts(&self) -> MutexGuard<'_, HashMap<PeerId, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(self: &Arc<Self>, peer: PeerId, is_member: bool) -> Option<Permit> {
        let mut counts = self.counts();
        let room = is_member || counts.len() < MAX_PEERS || counts.contains_key(&peer);
        let count = room.then(|| counts.entry(peer).or_default())?;
        (*count < MAX_AT_ONCE).then(|| {
            *count += 1;
            Permit {
                permits: self.clone(),
                peer,
            }
        })
    }
}

/// Permission to have one request open, until it is dropped.
struct Permit {
    permits: Arc<Permits>,
    peer: PeerId,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.permits.counts();
        if let Some(count) = counts.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.peer);
            }
        }
    }
}

impl Answerer {
    /// Passes requests to the driver (the node's event loop) through `events`.
    pub fn new(events: mpsc::Sender<NetEvent>, gate: Gate, past: PastServer, book: Arc<Book>) -> Self {
        Self {
            events,
            gate,
            permits: Arc::default(),
            past,
            book,
        }
    }

    async fn answer(self, _permit: Permit, peer: PeerId, mut send: SendStream, mut receive: RecvStream) {
        let question = match read(&mut receive, MAX_REQUEST, &mut Pace::at_least(RECORDS_RATE, ASKING)).await {
            Ok(bytes) => match Request::read(&bytes) {
                Ok(request) => Ok((request, bytes)),
                Err(error) => Err(error.to_string()),
            },
            Err(ReadError::Slow) => Err(format!("not complete within {ASKING:?}")),
            Err(error) => Err(error.to_string()),
        };
        match question {
            Ok((request, question)) => {
                let bytes = match request {
                    Some(request) => self.ask_driver(peer, request).await.fitting(),
                    None => self.answer_other(peer, &question).await,
                };
                // A peer that receives too slowly gets no response.
                let limit = ANSWERING + Duration::from_secs(bytes.len() as u64) / RECORDS_RATE;
                let _ = timeout(limit, write(&mut send, &bytes)).await;
            }
            Err(reason) => {
                let _ = send.reset(1u32.into());
                let _ = self
                    .events
                    .send(NetEvent::Rejected {
                        from: peer,
                        kind: "request",
                        reason,
                    })
                    .await;
            }
        }
    }

    /// Answers a request that is no [`Request`].
    async fn answer_other(&self, from: PeerId, question: &[u8]) -> Vec<u8> {
        if let Some(card) = question.strip_suffix(&INTRODUCE)
            && self.book.learn(card).is_ok()
        {
            return [&self.book.cards().to_canonical()[..], &INTRODUCE].concat();
        }
        let answer = match question.strip_suffix(&PAST) {
            Some(question) => self.past.answer(question, from, self.gate.is_member(&from)).await,
            None => None,
        };
        answer.unwrap_or_else(|| Response::Unknown.fitting())
    }

    async fn ask_driver(&self, from: PeerId, request: Request) -> Response {
        let (reply, answer) = oneshot::channel();
        if self
            .events
            .send(NetEvent::Request { from, request, reply })
            .await
            .is_err()
        {
            return Response::Unknown;
        }
        timeout(ANSWERING, answer)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(Response::Unknown)
    }
}

impl ProtocolHandler for Answerer {
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        let peer = peer_id(connection.remote_id());
        while let Ok((mut send, receive)) = connection.accept_bi().await {
            match self.permits.take(peer, self.gate.is_member(&peer)) {
                Some(permit) => {
                    let (answer, connection) = (self.clone().answer(permit, peer, send, receive), connection.clone());
                    // This task ends early if the peer closes the connection.
                    tokio::spawn(async move {
                        tokio::select! {
                            () = answer => {}
                            _ = connection.closed() => {}
                        }
                    });
                }
                None => {
                    let _ = send.reset(2u32.into());
                }
            }
        }
        Ok(())
    }
}

/// Why a message could not be read.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("oversized: expected at most {expected} bytes, found {found}")]
    Long { expected: usize, found: usize },
    #[error("cut off: {0}")]
    Cut(String),
    #[error("too slow")]
    Slow,
}

impl ReadError {
    fn into_net(self, peer: PeerId, limit: Duration) -> NetError {
        match self {
            Self::Long { .. } => NetError::BadAnswer {
                peer,
                reason: self.to_string(),
            },
            Self::Slow => NetError::Timeout { peer, limit },
            Self::Cut(reason) => NetError::Unreachable { peer, reason },
        }
    }
}

async fn write(stream: &mut SendStream, bytes: &[u8]) -> Result<(), String> {
    stream
        .write_all(&(bytes.len() as u32).to_le_bytes())
        .await
        .map_err(text_of)?;
    stream.write_all(bytes).await.map_err(text_of)?;
    stream.finish().map_err(text_of)
}

/// Reads a message. Memory grows with the data received, not with the announced length.
async fn read(stream: &mut RecvStream, limit: usize, pace: &mut Pace) -> Result<Vec<u8>, ReadError> {
    let mut header = [0; 4];
    pace.wait(stream.read_exact(&mut header))
        .await
        .ok_or(ReadError::Slow)?
        .map_err(|error| ReadError::Cut(text_of(error)))?;
    let length = u32::from_le_bytes(header) as usize;
    if length > limit {
        return Err(ReadError::Long {
            expected: limit,
            found: length,
        });
    }
    let mut body = BytesMut::with_capacity(length.min(CHUNK));
    while body.len() < length {
        let chunk = pace.wait(stream.read_chunk((length - body.len()).min(CHUNK))).await;
        let chunk = chunk
            .ok_or(ReadError::Slow)?
            .map_err(|error| ReadError::Cut(text_of(error)))?;
        let chunk = chunk.ok_or_else(|| ReadError::Cut("the stream ended".to_owned()))?;
        pace.arrived(chunk.len() as u64);
        body.extend_from_slice(&chunk);
    }
    Ok(body.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_responses_keep_the_size_that_other_releases_expect() {
        assert_eq!(
            (size_of::<ArchivedRequest>(), size_of::<ArchivedResponse>()),
            (178, 105)
        );
    }

    #[test]
    fn a_request_is_unknown_only_beyond_the_last_kind() {
        let last = Request::Speed {
            branch: 0,
            requested_in: Round(1),
            member: PeerId([1; 32]),
        };
        let mut bytes = last.to_canonical();
        assert_eq!(Request::read(&bytes), Ok(Some(last)));
        bytes[0] += 1;
        assert_eq!(Request::read(&bytes), Ok(None));
        // If `rkyv` knows this variant, `KINDS` is too small.
        let known = rkyv::access::<ArchivedRequest, rkyv::rancor::BoxedError>(&bytes).map(drop);
        assert!(known.is_err_and(|error| error.to_string().contains("invalid discriminant")));
        assert_eq!(Request::read(&[]), Err(WireError::Invalid));
    }
}
