//! The errors of a preparation, and their messages.

use std::fmt::Write;
use std::path::PathBuf;

use crate::shuffle::FileError;
use crate::source::SourceError;
use crate::vocabulary::VocabularyError;

/// The largest number of files or messages that are listed for the user.
pub(super) const SHOWN: usize = 20;

/// Why no data set was made. The output folder is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error("{option} is {found}; it must be {low} to {high}")]
    Option {
        option: &'static str,
        found: u64,
        low: u64,
        high: u64,
    },
    #[error("no text was named: give files or folders")]
    NoSources,
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("the text cannot be tokenized: {0}")]
    Vocabulary(#[from] VocabularyError),
    /// Does not occur: conversations may come after plain text.
    #[error("{} has conversations, and the files before it have none: name it first", name.display())]
    LateChat { name: PathBuf },
    #[error("{}", refusals(.0))]
    Refused(Vec<SourceError>),
    /// A part has too little text for one sequence.
    #[error("the {part} part has {found} tokens; one sequence needs {needed}: give more text or a shorter seq_len")]
    TooShort {
        /// `training` or `held-out`.
        part: &'static str,
        found: u64,
        /// Number of tokens in one sequence, with its last target.
        needed: u64,
    },
    /// The text needs more blocks than a data set may have.
    #[error("the text fills {found} blocks; a data set may have {limit}: give less text, or raise block_bytes")]
    TooLong { found: u64, limit: u64 },
    #[error("{} exists and is not this data set: remove it or name another folder", path.display())]
    OutputInUse { path: PathBuf },
    #[error("another process is preparing {}: wait until it is done, or name another folder", path.display())]
    Busy { path: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
}

fn refusals(errors: &[SourceError]) -> String {
    let advice =
        "\nTo leave out what cannot be used: murmur data prepare --skip-bad. Its folder can be the text of a run.";
    if let [error] = errors {
        // The advice helps only if other records of the file may be good.
        let is_later = |place: &str| !["its header", "line 1", "row 1", "document 1"].contains(&place);
        let may_help = matches!(error, SourceError::Record { place, .. } if is_later(place));
        return format!("{error}{}", if may_help { advice } else { "" });
    }
    let mut text = "some of this cannot be used:".to_owned();
    for error in errors.iter().take(SHOWN) {
        let _infallible = write!(text, "\n  {error}");
    }
    if errors.len() > SHOWN {
        text += "\n  and more";
    }
    text + advice
}

impl PrepareError {
    /// Whether the same call may succeed later: a disk was full or a server could not be reached.
    pub(super) fn may_pass(&self) -> bool {
        use SourceError::{Io, Remote};
        matches!(self, Self::File(_) | Self::Source(Io { .. } | Remote { .. }))
    }
}
