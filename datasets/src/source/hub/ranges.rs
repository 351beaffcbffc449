//! Fetches parts of files from servers that a stranger may have named: mirrors, and the source of a streamed text.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use reqwest::blocking::Response;
use rustls::ClientConfig;

use super::http::{Http, Meter, Refusal, STRANGER_PATIENCE, Undelivered};

/// The lowest rate at which a download continues, in bytes a second.
const SLOWEST: u32 = 4 << 10;
/// An answer that breaks off is continued if it has brought so many bytes.
const PROGRESS: u64 = 256 << 10;

/// A client for one mirror or source. Its requests block.
#[derive(Default)]
pub struct Ranges {
    tls: Option<ClientConfig>,
    http: OnceLock<Http>,
    meter: OnceLock<Meter>,
    /// The end of the pause that the server has asked for.
    busy_until: Mutex<Option<Instant>>,
}

impl Ranges {
    /// Returns a client that trusts other certificates than those of the system.
    pub fn with_tls(tls: ClientConfig) -> Self {
        Self {
            tls: Some(tls),
            ..Self::default()
        }
    }

    /// Reports all further bytes to `meter`, which may wait to limit their rate, or fail to end the download.
    pub fn meter_with(&self, meter: impl Fn(usize) -> io::Result<()> + Send + Sync + 'static) {
        self.meter.get_or_init(|| Arc::new(meter));
    }

    pub(super) fn http(&self, retries: u32) -> Result<Http, Refusal> {
        let mut http = match self.http.get() {
            Some(http) => http.clone(),
            None => Http::anonymous(self.tls.as_ref())?,
        };
        self.http.get_or_init(|| http.clone());
        http.retries = retries;
        http.meter = self.meter.get().cloned();
        Ok(http)
    }

    /// Returns the rest of the pause that the server has asked for. Meanwhile, [`Self::get`] fails without a request.
    pub fn pause(&self) -> Duration {
        let until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    pub fn get(&self, url: &str, range: Range<u64>) -> Result<Vec<u8>, Undelivered> {
        let mut bytes = Vec::new();
        let read = self.open(url, range.clone(), range.end)?.read_to_end(&mut bytes);
        read.map_err(|error| error.downcast().unwrap_or_else(passing))?;
        Ok(bytes)
    }

    /// Begins to download a range. The bytes from `likely_end` on are requested only if they are read.
    pub(super) fn open(&self, url: &str, range: Range<u64>, likely_end: u64) -> Result<Download<'_>, Undelivered> {
        let http = self.http(0).map_err(|refusal| self.undelivered(&refusal))?;
        let asked = range.start..likely_end.min(range.end);
        Ok(Download {
            answer: self.request(&http, url, &asked)?,
            ranges: self,
            http,
            url: url.to_owned(),
            asked,
            rest: range,
            patience: STRANGER_PATIENCE,
        })
    }

    fn request(&self, http: &Http, url: &str, range: &Range<u64>) -> Result<Response, Undelivered> {
        if !self.pause().is_zero() {
            return Err(passing("it is busy, and has asked for a pause"));
        }
        let answer = http.fetch(url, range.start, Some(range.end));
        let answer = answer.map_err(|refusal| self.undelivered(&refusal))?;
        let expected = range.end - range.start;
        let reason = match (answer.status(), answer.content_length()) {
            (StatusCode::PARTIAL_CONTENT, len) if len <= Some(expected) => return Ok(answer),
            (StatusCode::PARTIAL_CONTENT, _) => format!("it sent more than the {expected} bytes asked for"),
            // A server may answer with the whole file if the range is the whole file.
            (_, len) if range.start == 0 && len == Some(expected) => return Ok(answer),
            _ => "it does not support range requests".to_owned(),
        };
        Err(Undelivered {
            reason,
            is_passing: false,
        })
    }

    /// Explains a refusal, and notes the pause that it asks for.
    pub(super) fn undelivered(&self, refusal: &Refusal) -> Undelivered {
        let mut until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        *until = (*until).max(refusal.asked_pause().map(|pause| Instant::now() + pause));
        let reason = match refusal {
            Refusal::Status { status, .. } => format!("it answers {status}"),
            _ => refusal.explain("it"),
        };
        Undelivered {
            reason,
            is_passing: refusal.is_passing(),
        }
    }
}

fn passing(reason: impl std::fmt::Display) -> Undelivered {
    Undelivered {
        reason: reason.to_string(),
        is_passing: true,
    }
}

/// Reads a range of a remote file. Each of its errors wraps an [`Undelivered`].
pub(super) struct Download<'a> {
    ranges: &'a Ranges,
    http: Http,
    url: String,
    answer: Response,
    /// The bytes of `answer`.
    asked: Range<u64>,
    rest: Range<u64>,
    /// Waiting uses it up, and arriving bytes restore it. So a server that drips bytes is given up.
    patience: Duration,
}

impl Download<'_> {
    fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, Undelivered> {
        while !self.rest.is_empty() && !buffer.is_empty() {
            let began = Instant::now();
            let read = self.answer.by_ref().take(self.asked.end - self.rest.start).read(buffer);
            let left = self.patience.checked_sub(began.elapsed());
            self.patience = left.ok_or_else(|| passing("its bytes stopped arriving"))?;
            if let Ok(count @ 1..) = read {
                self.patience = (self.patience + Duration::from_secs(count as u64) / SLOWEST).min(STRANGER_PATIENCE);
                self.rest.start += count as u64;
                self.http.count(count).map_err(passing)?;
                return Ok(count);
            }
            if self.rest.start < self.asked.end.min(self.asked.start.saturating_add(PROGRESS)) {
                return Err(passing("its answer broke off"));
            }
            self.answer = self.ranges.request(&self.http, &self.url, &self.rest)?;
            self.asked = self.rest.clone();
        }
        Ok(0)
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(buffer).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::thread;

    use super::*;

    /// Returns the URL of a server that calls `answer` with each request.
    fn serve(answer: fn(&str, TcpStream) -> io::Result<()>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/text", listener.local_addr().unwrap());
        thread::spawn(move || {
            listener.incoming().flatten().try_for_each(|mut client| {
                let mut request = [0; 1024];
                let len = client.read(&mut request)?;
                answer(&String::from_utf8_lossy(&request[..len]), client)
            })
        });
        url
    }

    #[test]
    fn a_busy_server_is_left_alone_for_up_to_five_minutes() {
        let url = serve(|_, mut client| client.write_all(b"HTTP/1.1 429 -\r\nRetry-After: 99999\r\n\r\n"));
        let ranges = Ranges::default();
        for words in ["429", "asked for a pause"] {
            let failure = ranges.get(&url, 0..9).unwrap_err();
            assert!(failure.is_passing && failure.reason.contains(words), "{failure}");
        }
        assert!(ranges.pause().as_secs() <= 301);
    }

    #[test]
    fn a_server_that_drips_is_given_up() {
        let url = serve(|_, mut client| {
            client.write_all(b"HTTP/1.1 206 -\r\nContent-Length: 60\r\n\r\n")?;
            loop {
                thread::sleep(Duration::from_secs(1));
                client.write_all(b"x")?;
            }
        });
        let failure = Ranges::default().get(&url, 0..60).unwrap_err();
        assert!(
            failure.is_passing && failure.reason.contains("stopped arriving"),
            "{failure}"
        );
    }

    #[test]
    fn a_download_goes_on_beyond_its_likely_end() {
        let url = serve(|request, mut client| {
            let body = if request.contains("bytes=4-7") { "ling" } else { "star" };
            write!(client, "HTTP/1.1 206 -\r\nConnection: close\r\n\r\n{body}")
        });
        let ranges = Ranges::default();
        assert_eq!(
            io::read_to_string(ranges.open(&url, 0..8, 4).unwrap()).unwrap(),
            "starling"
        );
    }
}
