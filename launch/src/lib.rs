//! Murmur's command line, peers and demo, for the programs `murmur-compute` and `murmur-lab`. The crate `observer` has the parts that work without
//! libtorch.
//!
//! Each module may import only the modules listed before it (checked by `launch/lab/tests/import_rules.rs`):
//!
//! - [`chat`]: asks a model with its chat template and its system message.
//! - [`scoring`]: counts the right answers that a model writes.
//! - [`device`]: `--device` and `--threads`.
//! - [`model::captured`]: the graph of a captured model, and its sandbox.
//! - [`cache`]: results in the cache. [`model::capturing`] puts graphs of published models there, and [`prepared_ahead`] texts.
//! - [`model::base_files`]: the files of a published model that exports pass on.
//! - [`model::hub`]: downloads models and vocabularies from the Hugging Face Hub.
//! - [`run_file`]: RUN.toml becomes the configuration that all peers share; `trainer_config` reads the trainer's part of it.
//! - [`peer_files`]: a peer's text, model and blobs.
//! - [`model::base_model`]: the name, the licence and those files of the model from which a run's model descends.
//! - [`model::learned`]: the context, the end tokens and the system message of a run's model; [`model::folder`] writes it as a folder, and [`model::gguf`] for llama.cpp and Ollama.
//! - [`model::source`]: any model on disk, with its vocabulary.
//! - [`peer`]: one running peer from start to end.
//! - [`forecast`]: what a run will cost each member.
//! - [`init`]: the settings that suit a model, a text and its members.
//! - [`commands`]: one file for each command, with its arguments.
//! - [`demo`]: several peers on one machine, one of which may cheat.

// This documentation is for people who read the source, so it may link to private items.
#![allow(rustdoc::private_intra_doc_links)]

mod cache;
mod chat;
pub mod commands;
pub mod demo;
pub mod device;
mod forecast;
mod ids;
mod init;
pub mod model;
pub mod peer;
pub mod peer_files;
mod prepared_ahead;
pub mod run_file;
mod scoring;
mod trainer_config;
