//! `murmur web`: a page that shows a run live.
//!
//! The command reads the files that a peer writes, as `murmur status` does, and runs in a process of its own. So further watchers cost the peer nothing,
//! and the page also shows a peer that has stopped. The page cannot change anything. While the command runs, the peer evaluates the
//! model more often, because peers do not share their held-out losses and samples.
//!
//! Every user of a machine can reach its ports. So all paths begin with a secret, which only the printed address has, and
//! `/metrics` alone also works without it. A page with `--public` has no secret, and shows only what [`visitors`] may learn.
//!
//! | path | content |
//! |---|---|
//! | `/` | the page; `page.js` draws it |
//! | `/live` | server-sent events: first all that the page needs, then what is new ([`feed::Update`]) |
//! | `/ledger` | the balances, as `murmur ledger show --json` |
//! | `/ticket.svg` | the ticket as a QR code |
//! | `/metrics` | the peer's state for Prometheus, unless the page is public |

mod audience;
mod feed;
mod headline;
mod metrics;
mod view;
mod visitors;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use clap::Args;
use coordinatorless::types::Hash;
use futures::Stream;
use qrcode::QrCode;
use qrcode::render::svg;
use tokio::net::TcpListener;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use self::audience::Audience;
use self::feed::Feed;
use super::ledger::balances_json;
use crate::events::Status;
use crate::output::usage;
use crate::peer_dir::{DirArg, PeerDir, mark_as_shown};
use crate::peer_view::PeerView;
use crate::slots;

/// The default port. If it is taken, the page gets any free port.
const PORT: u16 = 8642;
/// Maximum number of people who can watch at the same time.
const MOST_WATCHERS: usize = 1000;

#[derive(Debug, Args)]
pub struct WebArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Address and port of the page [default: 127.0.0.1:8642].
    #[arg(long, value_name = "ADDR:PORT")]
    pub bind: Option<SocketAddr>,
    /// Show the page to everybody who can reach this machine. If the run is open, the page has samples of the text and a ticket,
    /// which names the IP addresses of some members.
    #[arg(long)]
    pub public: bool,
    /// Put the ticket of a run among friends on the public page too. Every visitor can then read the run's text, join, and vote.
    #[arg(long, requires = "public")]
    pub ticket: bool,
}

struct Site {
    dir: PeerDir,
    feed: Arc<Feed>,
    /// The balances as JSON. They are kept, because reading them takes time and memory that a training peer needs.
    ledger: Mutex<Option<(LedgerVersion, String)>>,
    places: Arc<Semaphore>,
    is_public: bool,
}

/// Changes whenever the balances may have changed. `ledger.js` fetches them by the same rule.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LedgerVersion {
    record: Hash,
    /// A killed peer may have stored a record that its status does not name.
    is_live: bool,
}

/// Serves until Ctrl-C.
///
/// # Errors
/// There is no such peer, or the address is taken (exit code 2).
pub fn run(args: &WebArgs) -> Result<()> {
    let dir = slots::find_or_joining(&args.dir)?;
    let (audience, secret) = match args.public {
        true => (Audience::Public { invites: args.ticket }, None),
        false => (Audience::Owner, Some(format!("{:032x}", rand::random::<u128>()))),
    };
    // Without the mark, the page still has the evaluations of the peer's own turns.
    let _mark = mark_as_shown(dir.path());
    let feed = Feed::open(dir.clone(), audience);
    let site = Arc::new(Site {
        dir,
        feed: feed.clone(),
        ledger: Mutex::default(),
        places: Arc::new(Semaphore::new(MOST_WATCHERS)),
        is_public: args.public,
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let listener = listen(args).await?;
        let address = listener.local_addr()?;
        if let Some(secret) = &secret {
            println!("http://{address}/{secret}");
            eprintln!("The end of this address is a secret, because the page has the run's ticket. --public shows a page to others.");
        } else {
            println!("http://{address}");
            match address.ip().is_loopback() {
                true => eprintln!("Only this machine reaches that address, so others need a proxy on it."),
                false => eprintln!("Others open port {} of this machine's name or address.", address.port()),
            }
        }
        if args.public && !args.ticket {
            eprintln!("Visitors get a ticket and samples of the text only if the run is open. For a run among friends, --ticket shows them too.");
        }
        eprintln!("Open this address in a browser. Ctrl-C closes the page; the peer goes on.");
        tokio::select! {
            () = feed.follow() => Ok(()),
            served = axum::serve(listener, router(site, secret.as_deref())) => served.context("the page cannot be served"),
            _ = tokio::signal::ctrl_c() => Ok(()),
        }
    })
}

async fn listen(args: &WebArgs) -> Result<TcpListener> {
    let ip = match args.public {
        true => Ipv4Addr::UNSPECIFIED,
        false => Ipv4Addr::LOCALHOST,
    };
    let wanted = args.bind.unwrap_or(SocketAddr::from((ip, PORT)));
    match TcpListener::bind(wanted).await {
        Ok(listener) => Ok(listener),
        Err(_) if args.bind.is_none() => Ok(TcpListener::bind((ip, 0)).await?),
        Err(error) => Err(usage(format!("--bind {wanted}: {error}; choose another port"))),
    }
}

fn router(site: Arc<Site>, secret: Option<&str>) -> Router {
    let routes = match secret {
        None => routes(""),
        Some(secret) => {
            // The page's links are relative, so its own address must end with a slash.
            let to_page = Redirect::temporary(&format!("{secret}/"));
            let refusal = "open the whole address that `murmur web` has printed: it ends with a secret\n";
            routes(&format!("/{secret}"))
                .route(&format!("/{secret}"), get(|| async { to_page }))
                .route("/metrics", get(metrics))
                .fallback(move || async move { (StatusCode::FORBIDDEN, refusal) })
        }
    };
    routes.layer(from_fn_with_state(site.clone(), guard)).with_state(site)
}

/// Returns the routes of the page, whose paths begin with `prefix`.
fn routes(prefix: &str) -> Router<Arc<Site>> {
    let file =
        |kind: &'static str, text: &'static str| get(move || async move { ([(header::CONTENT_TYPE, kind)], text) });
    let routes = [
        (
            "",
            file("text/html; charset=utf-8", include_str!("web/page/index.html")),
        ),
        ("page.css", file("text/css", include_str!("web/page/page.css"))),
        ("page.js", file("text/javascript", include_str!("web/page/page.js"))),
        ("text.js", file("text/javascript", include_str!("web/page/text.js"))),
        ("about.js", file("text/javascript", include_str!("web/page/about.js"))),
        (
            "amendments.js",
            file("text/javascript", include_str!("web/page/amendments.js")),
        ),
        ("ledger.js", file("text/javascript", include_str!("web/page/ledger.js"))),
        ("charts.js", file("text/javascript", include_str!("web/page/charts.js"))),
        ("uplot.css", file("text/css", include_str!("web/page/uplot.css"))),
        ("uplot.js", file("text/javascript", include_str!("web/page/uplot.js"))),
        ("live", get(live)),
        ("ledger", get(ledger)),
        ("ticket.svg", get(ticket)),
        ("metrics", get(metrics)),
    ];
    routes.into_iter().fold(Router::new(), |router, (name, handler)| {
        router.route(&format!("{prefix}/{name}"), handler)
    })
}

/// Unless the page is public, refuses requests whose `Host` header is a domain name. Otherwise another page in the same browser could read this one
/// (DNS rebinding). Also forbids the page to load anything from other servers.
async fn guard(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    // Prometheus in a container asks by a name, such as `host.docker.internal`.
    let is_open = site.is_public || (request.uri().path() == "/metrics" && host.is_some_and(is_internal));
    if !is_open && !host.is_some_and(is_address) {
        return (
            StatusCode::FORBIDDEN,
            "open this page by its address, or start it with --public\n",
        )
            .into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    let policy =
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

/// Returns whether a `Host` header has a name that nobody can register on the internet.
fn is_internal(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    !name.contains('.') || name.ends_with(".internal")
}

/// Returns whether a `Host` header is an IP address or `localhost`, with or without a port.
fn is_address(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    name == "localhost" || name.parse::<IpAddr>().is_ok()
}

/// Sends the page's data, and then every change.
async fn live(State(site): State<Arc<Site>>) -> Response {
    let Ok(place) = site.places.clone().try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many people are watching\n").into_response();
    };
    let keep_alive = KeepAlive::new().interval(Duration::from_secs(20));
    let events = Sse::new(updates(site.feed.clone(), place)).keep_alive(keep_alive);
    // Without this header, nginx holds events back until they fill its buffer.
    ([("x-accel-buffering", "no")], events).into_response()
}

fn updates(feed: Arc<Feed>, place: OwnedSemaphorePermit) -> impl Stream<Item = Result<Event, axum::Error>> {
    futures::stream::unfold((feed, None, place), |(feed, news, place)| async move {
        let next = match news {
            None => None,
            Some(mut news) => match feed::Receiver::recv(&mut news).await {
                Ok(text) => Some((text, news)),
                Err(RecvError::Closed) => return None,
                // This watcher missed some changes, so it gets everything again.
                Err(RecvError::Lagged(_)) => None,
            },
        };
        let (text, news) = next.unwrap_or_else(|| feed.watch());
        Some((Ok(Event::default().data(&*text)), (feed, Some(news), place)))
    })
}

async fn ledger(State(site): State<Arc<Site>>) -> Response {
    let version = Status::read(site.dir.path()).map(|status| LedgerVersion {
        record: status.record,
        is_live: status.is_live(&site.dir),
    });
    // Only one request at a time reads the balances. The others wait and use its result.
    let mut known = site.ledger.lock().await;
    if let Some((_, balances)) = known.as_ref().filter(|(of, _)| Some(*of) == version) {
        return typed("application/json", balances.clone());
    }
    let dir = site.dir.clone();
    let read = tokio::task::spawn_blocking(move || balances_json(&dir)).await;
    match read.context("the ledger cannot be read").flatten() {
        Ok(balances) => {
            let balances = match site.is_public {
                true => visitors::ledger(balances).to_string(),
                false => balances.to_string(),
            };
            *known = version.map(|version| (version, balances.clone()));
            typed("application/json", balances)
        }
        Err(error) => {
            tracing::debug!("no ledger: {error:#}");
            (StatusCode::NOT_FOUND, "there is no ledger yet\n").into_response()
        }
    }
}

async fn ticket(State(site): State<Arc<Site>>) -> Response {
    if !site.feed.shows_ticket() {
        return (StatusCode::NOT_FOUND, "this page shows no ticket\n").into_response();
    }
    let peer = PeerView::read(&site.dir);
    let code = peer
        .ticket()
        .ok()
        .and_then(|ticket| QrCode::with_error_correction_level(ticket, qrcode::EcLevel::L).ok());
    match code {
        Some(code) => typed(
            "image/svg+xml",
            code.render::<svg::Color<'_>>().min_dimensions(400, 400).build(),
        ),
        None => (StatusCode::NOT_FOUND, "this peer is not running, or trains alone\n").into_response(),
    }
}

async fn metrics(State(site): State<Arc<Site>>) -> Response {
    if site.is_public {
        let refusal = "a public page has no metrics, because they describe its host; start a second `murmur web` without --public\n";
        return (StatusCode::NOT_FOUND, refusal).into_response();
    }
    match metrics::text(&PeerView::read(&site.dir), site.feed.trained()) {
        Some(text) => typed("text/plain; version=0.0.4", text),
        None => (StatusCode::NOT_FOUND, "this peer has not started yet\n").into_response(),
    }
}

fn typed(kind: &'static str, text: String) -> Response {
    ([(header::CONTENT_TYPE, kind)], Body::from(text)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_this_machine_are_served_without_public() {
        for host in [
            "127.0.0.1:8642",
            "localhost",
            "localhost:1",
            "[::1]:8642",
            "192.168.1.2",
        ] {
            assert!(is_address(host), "{host}");
        }
        for host in ["example.org", "example.org:8642", "127.0.0.1.example.org:80", ""] {
            assert!(!is_address(host), "{host}");
        }
    }
}
