//! Turns text into a data set: sequences of tokens, in blocks that are named by their hashes. This crate uses neither
//! tensors nor the protocol between peers.
//!
//! In reading order:
//!
//! 1. [`vocabulary`]: converts text to token ids and back, with any `tokenizer.json`.
//! 2. [`source`](mod@source): reads documents from files, folders and data sets on the Hugging Face Hub, and refuses
//!    files without text. [`chat`] writes conversations as text.
//! 3. [`prepare`](mod@prepare): turns documents into a data set, with a held-out part that training never sees.
//!    [`estimate`](fn@estimate) predicts its size. With [`prepare_in_pieces`], several machines share the work.
//! 4. [`manifest`]: the description of a data set. Its hash, the *root*, goes into a run's configuration. A data set
//!    consists of *blocks* of 1 MiB with shuffled sequences, and every block has its hash. [`provenance`] lists the
//!    files from which a data set was made, so that anyone can check them.
//! 5. [`dataset`]: reads a data folder, which need not hold all blocks. Finding a sequence takes O(1).
//! 6. [`cache`](mod@cache): decides which fetched blocks a peer keeps.
//! 7. [`order`]: computes which sequence a run trains on at each position, in O(1). Every peer gets the same order.
//! 8. `intake` and `stream` (internal): choose the files that a run needs, and rebuild blocks from their source.
//! 9. [`demo`]: the text of the demo, plays by Shakespeare.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use datasets::{Dataset, Order, PrepareOptions, prepare};
//! let folder = tempfile::tempdir()?;
//! let text = folder.path().join("poem.txt");
//! std::fs::write(&text, "Shall I compare thee to a summer's day? ".repeat(50))?;
//!
//! let out = folder.path().join("data");
//! let options = PrepareOptions { seq_len: 64, held_out_permille: 100, ..PrepareOptions::default() };
//! let (manifest, _report) = prepare(&[text], &out, &options)?;
//! let data = Dataset::open(&out, &manifest.root())?;
//!
//! let order = Order::new([7; 32], &manifest);
//! let batch = data.batch(&order, 0, 4)?;
//! assert!(batch.iter().all(|sequence| sequence.len() == 64 + 1));
//! # Ok(())
//! # }
//! ```

#![allow(missing_docs)] // Items with clear names need no doc comment.

pub mod cache;
pub mod chat;
mod copy;
pub mod dataset;
pub mod demo;
#[cfg(test)]
mod fuzz;
pub mod intake;
mod json;
mod layout;
pub mod manifest;
mod message;
pub mod order;
mod packing;
pub mod prepare;
mod progress;
pub mod provenance;
mod rules;
mod shuffle;
pub mod source;
pub mod stream;
mod survey;
mod system;
mod tokenize;
pub mod vocabulary;
mod warnings;

pub use copy::copy_file;
pub use dataset::{
    BlockError, Dataset, InstallError, OpenError, Verified, install_list, install_manifest, list_path, manifest_path,
};
pub use manifest::{Manifest, ManifestError, NO_LOSS, Packing, Part};
pub use order::Order;
pub use packing::{STARTS, conversations, token_id};
pub use prepare::{
    FromTokens, PIECE_BYTES, PrepareError, PrepareOptions, pieces_path, prepare, prepare_in_pieces, unfinished_path,
};
pub use progress::Report;
pub use provenance::{Provenance, provenance_path};
pub use rules::Rules;
pub use shuffle::FileError;
pub use source::{Label, Reading, SourceError};
pub use survey::{Survey, estimate};
pub use vocabulary::{Vocabulary, VocabularyError};
