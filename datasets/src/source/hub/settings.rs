//! The environment variables of Hugging Face's tools, read as `huggingface_hub` reads them.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_TOKEN_WITHHELD: AtomicBool = AtomicBool::new(false);

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn path(name: &str) -> Option<PathBuf> {
    let given = variable(name)?;
    match given.strip_prefix("~/") {
        Some(rest) => Some(env::home_dir()?.join(rest)),
        None => Some(PathBuf::from(given)),
    }
}

/// Returns the URL of the Hub, without a final slash.
pub(super) fn endpoint() -> String {
    let given = variable("HF_ENDPOINT");
    let given = given.as_deref().unwrap_or("https://huggingface.co");
    given.trim_end_matches('/').to_owned()
}

/// Returns whether the user forbids requests to the Hub.
pub(super) fn is_offline() -> bool {
    is_on(variable("HF_HUB_OFFLINE").or_else(|| variable("TRANSFORMERS_OFFLINE")))
}

/// Returns whether the user forbids sending the access token.
pub(super) fn is_token_forbidden() -> bool {
    is_on(variable("HF_HUB_DISABLE_IMPLICIT_TOKEN"))
}

fn is_on(given: Option<String>) -> bool {
    given.is_some_and(|given| ["1", "ON", "YES", "TRUE"].contains(&given.to_uppercase().as_str()))
}

fn home() -> Option<PathBuf> {
    let caches = || path("XDG_CACHE_HOME").or_else(|| Some(env::home_dir()?.join(".cache")));
    path("HF_HOME").or_else(|| Some(caches()?.join("huggingface")))
}

/// Returns the folder to which Hugging Face's tools download files.
pub(super) fn cache() -> Option<PathBuf> {
    let given = path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE"));
    given.or_else(|| Some(home()?.join("hub")))
}

/// Keeps the user's access token out of all further requests of this process, because a stranger has named their files.
pub fn withhold_token() {
    IS_TOKEN_WITHHELD.store(true, Ordering::SeqCst);
}

pub(super) fn is_token_withheld() -> bool {
    IS_TOKEN_WITHHELD.load(Ordering::SeqCst)
}

/// Returns the user's access token, unless it is withheld or forbidden.
pub(super) fn token() -> Option<String> {
    if is_token_withheld() || is_token_forbidden() {
        return None;
    }
    let stored = || fs::read_to_string(path("HF_TOKEN_PATH").or_else(|| Some(home()?.join("token")))?).ok();
    let given = variable("HF_TOKEN").or_else(|| variable("HUGGING_FACE_HUB_TOKEN"));
    Some(given.or_else(stored)?.trim().to_owned()).filter(|token| !token.is_empty())
}
