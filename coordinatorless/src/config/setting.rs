//! The descriptions of settings.

pub use murmur_settings::{Amended, Setting, positive, text};
pub(crate) use murmur_settings::{is_default, settings};
