//! Mirrors: copies of a run's text on web servers, from which peers fetch blocks. To create one, upload a peer's folder
//! `data` to any server that answers range requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coordinatorless::net::{Pace, authorities};
use datasets::manifest::BlockPlace;
use iroh_relay::tls::default_provider;
use observer::output::{complain, usage};
use reqwest::header::RANGE;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode};

/// Timeout for a connection.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a mirror is left alone after it failed.
const REST: Duration = Duration::from_secs(30);

/// The bytes that this process has received from mirrors, and not counted yet.
pub(in crate::peer) static RECEIVED: AtomicU64 = AtomicU64::new(0);

/// The mirrors of a run's text.
pub struct Mirrors {
    all: Vec<Mirror>,
}

struct Mirror {
    client: Client,
    /// URL of the folder with the text, with a slash at its end.
    url: String,
    state: Mutex<State>,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Usable,
    RestsUntil(Instant),
    /// The mirror does not have this text, or does not support range requests. It is not used again.
    Useless,
}

/// Why a mirror did not deliver.
enum Failure {
    /// The mirror may work later.
    Passing(String),
    /// The mirror does not have this text, or cannot serve parts of files.
    Lasting(String),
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
        if urls.is_empty() {
            return Ok(Self { all: Vec::new() });
        }
        // The creator of the run may have chosen the mirror, and this peer does not trust the creator. Only redirects
        // to `https` are followed, so that a mirror cannot make this peer send requests to plain `http` services in its
        // own network.
        let redirects =
            Policy::custom(
                |attempt| match attempt.url().scheme() == "https" && attempt.previous().len() < 5 {
                    true => attempt.follow(),
                    false => attempt.stop(),
                },
            );
        // reqwest's own choice of certificates fails on a system that has none.
        let tls = authorities().client_config(default_provider())?;
        let client = Client::builder().redirect(redirects).tls_backend_preconfigured(tls);
        let client = client.connect_timeout(PATIENCE).build();
        let client = client.context("cannot prepare downloads from mirrors")?;
        let mirror = |url: &String| Mirror {
            client: client.clone(),
            url: format!("{}/", url.trim_end_matches('/')),
            state: Mutex::new(State::Usable),
        };
        Ok(Self {
            all: urls.iter().map(mirror).collect(),
        })
    }

    /// Fetches the block with this hash from the first mirror that has it. Returns `None` if none does.
    pub async fn fetch(&self, place: &BlockPlace, hash: [u8; 32]) -> Option<Vec<u8>> {
        for mirror in &self.all {
            if !mirror.is_usable() {
                continue;
            }
            let failure = match mirror.get(place).await {
                Ok(bytes) if *blake3::hash(&bytes).as_bytes() == hash => return Some(bytes),
                Ok(_) => Failure::Lasting("it sent a wrong block".to_owned()),
                Err(failure) => failure,
            };
            *mirror.state() = match failure {
                Failure::Passing(why) => {
                    tracing::info!(mirror.url, why, "a mirror failed");
                    State::RestsUntil(Instant::now() + REST)
                }
                Failure::Lasting(why) => {
                    complain(&format!("the mirror {} is not used any more: {why}", mirror.url));
                    State::Useless
                }
            };
        }
        None
    }
}

impl Mirror {
    async fn get(&self, place: &BlockPlace) -> Result<Vec<u8>, Failure> {
        let passing = |error: reqwest::Error| Failure::Passing(error.without_url().to_string());
        let (range, expected) = (&place.bytes, place.bytes.end - place.bytes.start);
        let request = self.client.get(format!("{}{}", self.url, place.file));
        let request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end - 1));
        let (mut pace, stalled) = (Pace::default(), || {
            Failure::Passing("its bytes stopped arriving".to_owned())
        });
        let mut answer = pace.wait(request.send()).await.ok_or_else(stalled)?.map_err(passing)?;
        match answer.status() {
            StatusCode::PARTIAL_CONTENT => {}
            // A server may answer with the whole file if the block is the whole file.
            StatusCode::OK if range.start == 0 && answer.content_length() == Some(expected) => {}
            StatusCode::OK => return Err(Failure::Lasting("it does not support range requests".to_owned())),
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                return Err(Failure::Passing(format!("it answers {status}")));
            }
            status => return Err(Failure::Lasting(format!("it answers {status} for {}", place.file))),
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = pace.wait(answer.chunk()).await.ok_or_else(stalled)?.map_err(passing)? {
            pace.arrived(chunk.len() as u64);
            RECEIVED.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > expected {
                return Err(Failure::Lasting(format!(
                    "it sent more than the {expected} bytes asked for"
                )));
            }
        }
        Ok(bytes)
    }

    fn is_usable(&self) -> bool {
        match *self.state() {
            State::Usable => true,
            State::RestsUntil(end) => Instant::now() >= end,
            State::Useless => false,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_mirror_that_drips_is_given_up() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mirrors = Mirrors::new(&[format!("http://{}", listener.local_addr().unwrap())]).unwrap();
        tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut next = &b"HTTP/1.1 206 Partial Content\r\nContent-Length: 1000\r\n\r\n"[..];
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                let _ = client.write_all(std::mem::replace(&mut next, b"x")).await;
            }
        });
        let place = BlockPlace {
            file: "text".to_owned(),
            bytes: 0..1000,
        };
        let fetched = tokio::time::timeout(Duration::from_secs(60), mirrors.all[0].get(&place)).await;
        assert!(matches!(fetched, Ok(Err(Failure::Passing(why))) if why.contains("stopped arriving")));
    }
}
