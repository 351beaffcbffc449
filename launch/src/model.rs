//! Models and their files: where they come from, how a run starts from one, and how they are exported.

pub(crate) mod base_files;
pub(crate) mod base_model;
pub(crate) mod captured;
pub(crate) mod capturing;
pub(crate) mod folder;
pub(crate) mod gguf;
pub mod hub;
pub(crate) mod learned;
pub mod source;
pub(crate) mod start_model;
pub(crate) mod vocabulary;
