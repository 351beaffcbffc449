//! The tensor side of Murmur: models, optimizers, the local round, compression, aggregation and checkpoints. It has no
//! network code: callers pass in what other peers sent.
//!
//! Read the modules of a round in this order:
//!
//! 1. [`config`] and [`model`]: the settings and the forward pass
//! 2. [`local_round`]: trains the agreed model, which all peers hold, and returns the pseudo-gradient (the model before
//!    training minus the model after it); [`gradient`] and [`optimizer`] do the steps
//! 3. [`codec`]: encodes the pseudo-gradient; the bytes are the peer's contribution to the round
//! 4. [`aggregate`]: sums the contributions of all members in integers
//! 5. [`outer_step`]: moves the agreed model by that sum
//!
//! A model is a built-in decoder or a captured [`graph`], which runs in a [`sandbox`]. [`architecture`] answers for both.
//!
//! Others: [`checkpoint`] (model files), [`hashing`], [`generate`] and [`eval`], [`memory`] (how much memory a round needs),
//! [`scale`] and [`sums`] (runs with many members), [`sketch`] (what each step shows to auditors), [`device`] (GPUs), [`backend`] (the kernels of each device), [`placement`] (models larger than a GPU),
//! [`data_parallel`] and [`collective`] (several devices of one peer), [`exact_matmul`] (matrix
//! products for tests of a peer's speed).
//!
//! # Example
//!
//! A single member trains for two steps, compresses its pseudo-gradient, and applies it to the agreed model:
//!
//! ```
//! use trainer::aggregate::{Filter, Weighted};
//! use trainer::codec::{AnyCodec, Codec};
//! use trainer::config::{ModelConfig, TrainingConfig};
//! use trainer::local_round::{RoundInputs, sketched_round};
//! use trainer::model::{Model, init_flat};
//! use trainer::outer_step::OuterStep;
//!
//! let config = ModelConfig::demo();
//! let training = TrainingConfig { seq_len: 8, batch_sequences: 1, max_inner_steps: 2, ..Default::default() };
//! let mut agreed = init_flat(&config, 0);
//! let mut model = Model::new(&config, tch::Device::Cpu)?;
//!
//! let sequence: Vec<u32> = "To be, or".bytes().map(u32::from).collect(); // seq_len + 1 tokens
//! let inputs = RoundInputs {
//!     params: Some(agreed.as_slice()),
//!     state: &[],
//!     tokens_seen: training.schedule.warmup_tokens,
//!     batches: &mut |_step| Some(vec![sequence.clone()]),
//!     keep_going: &mut |_steps| true,
//!     observe: &mut |step, loss| println!("step {step}: loss {loss:.3}"),
//! };
//! let (trained, _sketches) = sketched_round(&mut model, &training, inputs, None)?;
//!
//! let round = 1;
//! let codec = AnyCodec::new(agreed.len(), &training.compression)?.in_round(&training, round).into_owned();
//! let accumulator = vec![0.0; agreed.len()];
//! let encoded = codec.encode(&accumulator, &trained.pseudo_gradient)?;
//!
//! let contributions = [Weighted { tokens: trained.tokens, shards: encoded.shards.as_slice() }];
//! OuterStep::new(&training, round)?.advance(&mut agreed, &codec, &contributions, Filter::Pairs, 1)?;
//! assert!(agreed != init_flat(&config, 0));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// Most items need no doc comment, because their name says what they do.
#![allow(missing_docs)]

pub mod aggregate;
pub mod architecture;
pub mod backend;
pub mod checkpoint;
pub mod codec;
pub mod collective;
pub mod config;
mod cpu;
pub mod data_parallel;
mod decoder;
pub mod device;
mod encoding;
pub mod eval;
pub mod exact_matmul;
pub mod generate;
pub mod gradient;
pub mod graph;
pub mod hashing;
mod kernels;
pub mod local_round;
pub mod memory;
pub mod model;
pub mod optimizer;
pub mod outer_step;
mod packed;
mod parallel;
pub mod placement;
pub mod sandbox;
pub mod scale;
pub mod sketch;
pub mod sums;
mod transfer;

// Files and hashes have little-endian floats, and this crate uses the bytes in memory for them without conversion.
const _: () = assert!(cfg!(target_endian = "little"), "Murmur needs a little-endian processor");
