//! Mirrors: copies of a run's text on web servers, from which peers fetch blocks. To create one, upload a peer's folder
//! `data` to any server that answers range requests.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::net::Net;
use datasets::manifest::BlockPlace;
use datasets::source::hub::{Ranges, Undelivered};
use observer::output::{complain, usage};
use tokio::runtime::Handle;

use super::ranges::{client, detached, limit_by};

/// How long a mirror is left alone after it failed.
const REST: Duration = Duration::from_secs(30);
/// The same if it lacks a block or sends a wrong one. Its owner may still be uploading the text.
const LONG_REST: Duration = Duration::from_secs(300);

/// The mirrors of a run's text.
pub struct Mirrors {
    all: Vec<Mirror>,
}

struct Mirror {
    ranges: Arc<Ranges>,
    /// URL of the folder with the text, with a slash at its end.
    url: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rests_until: Option<Instant>,
    /// Whether the user has been told of a lasting failure.
    is_reported: bool,
}

impl Mirrors {
    /// # Errors
    /// A URL is not valid (exit code 2).
    pub fn new(urls: &[String]) -> Result<Self> {
        let wrong = urls.iter().find(|url| {
            !(url.starts_with("https://") || url.starts_with("http://")) || reqwest::Url::parse(url).is_err()
        });
        if let Some(url) = wrong {
            return Err(usage(format!(
                "--mirror {url}: expected the URL of a folder with the run's text, such as https://example.org/data/"
            )));
        }
        let mirror = |url: &String| {
            Ok(Mirror {
                ranges: client()?.into(),
                url: format!("{}/", url.trim_end_matches('/')),
                state: Mutex::default(),
            })
        };
        // A backslash ends the host for the client, but not for the released check that a run's mirrors are public.
        Ok(Self {
            all: urls
                .iter()
                .filter(|url| !url.contains('\\'))
                .map(mirror)
                .collect::<Result<_>>()?,
        })
    }

    /// See [`limit_by`].
    pub(super) fn limited_by(self, net: &Net, runtime: &Handle) -> Self {
        self.all
            .iter()
            .for_each(|mirror| limit_by(&mirror.ranges, net, runtime));
        self
    }

    /// Fetches the block with this hash from the first mirror that has it. Returns `None` if none does.
    pub async fn fetch(&self, place: &BlockPlace, hash: [u8; 32]) -> Option<Vec<u8>> {
        for mirror in &self.all {
            if !mirror.is_usable(Instant::now()) {
                continue;
            }
            let ranges = mirror.ranges.clone();
            let url = format!("{}{}", mirror.url, place.file);
            let range = place.bytes.clone();
            let failure = match detached(move || ranges.get(&url, range)).await.ok()? {
                Ok(bytes) if *blake3::hash(&bytes).as_bytes() == hash => return Some(bytes),
                Ok(_) => lasting("it sent a wrong block"),
                Err(failure) => failure,
            };
            mirror.rest(failure, &place.file, Instant::now());
        }
        None
    }
}

fn lasting(reason: &str) -> Undelivered {
    Undelivered {
        reason: reason.to_owned(),
        is_passing: false,
    }
}

impl Mirror {
    fn rest(&self, failure: Undelivered, file: &str, now: Instant) {
        let mut state = self.state();
        let why = failure.reason;
        let rest = if failure.is_passing { REST } else { LONG_REST };
        if !failure.is_passing && !std::mem::replace(&mut state.is_reported, true) {
            complain(&format!(
                "the mirror {} rests for five minutes at a time: {why} ({file})",
                self.url
            ));
        }
        tracing::info!(self.url, why, "a mirror failed");
        state.rests_until = Some(now + rest);
    }

    fn is_usable(&self, now: Instant) -> bool {
        self.state().rests_until <= Some(now)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_that_lacks_a_file_is_asked_again_later() {
        let (mirrors, now) = (Mirrors::new(&["http://127.0.0.1".to_owned()]).unwrap(), Instant::now());
        mirrors.all[0].rest(lasting("it answers 404"), "text", now);
        assert_eq!(
            [REST, LONG_REST].map(|later| mirrors.all[0].is_usable(now + later)),
            [false, true]
        );
    }

    #[test]
    fn a_mirror_that_hides_its_host_before_a_backslash_is_left_out() {
        let urls = ["https://127.0.0.1\\.example.org/", "https://example.org/"].map(String::from);
        assert!(Mirrors::new(&urls).is_ok_and(|mirrors| mirrors.all.len() == 1));
    }
}
