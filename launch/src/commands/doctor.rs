//! `murmur doctor`: checks whether this machine can take part in a run, and says what to change if not.

mod check;
mod device;
mod entry;
mod owner;
mod report;
mod rounds;
mod run;
mod steps;
mod subject;

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use coordinatorless::net::{Relay, authorities, proxy_for};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, join, select_ok};
use iroh::defaults::prod::default_relay_map;
use iroh::dns::DnsResolver;
use iroh::{RelayConfig, RelayUrl, SecretKey};
use iroh_relay::RelayQuicConfig;
use iroh_relay::client::ClientBuilder;
use iroh_relay::tls::default_provider;
use observer::folders::data_home;
use observer::libtorch::version_in;
use observer::output::{Bytes, describe, print_json, usage};
use observer::peer_dir::{OwnSettings, PeerDir, free_disk};
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use trainer::config::{ModelConfig, TrainingConfig};

use self::check::{Check, State};
use self::device::{check_device, check_gpu, check_kernels, check_sandbox, is_wsl};
pub(super) use self::owner::check_validator;
use self::report::Report;
use self::rounds::{Rounds, precisions};
use self::run::{check_noise, check_run};
use self::subject::Subject;
use crate::device::{ComputeArgs, threads};
use crate::peer::joining::network;
use crate::peer::resources::{memory, place};
use crate::run_file::memory_of;

/// How long to wait for a relay's answer.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// A run file or a ticket. Times and replays a few steps of that run's model, and prints a report that you can share.
    #[arg(value_name = "RUN")]
    run: Option<PathBuf>,
    #[command(flatten)]
    compute: ComputeArgs,
    /// Relay to try: default (iroh's public relays), none, or the URL of your own.
    #[arg(
        long,
        env = "MURMUR_RELAY",
        default_value = "default",
        value_name = "default|none|URL"
    )]
    relay: String,
    /// Folder for a peer's files [default: ~/.local/share/murmur/peers].
    #[arg(long, env = "MURMUR_DIR", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also train a few rounds in each precision, and repeat them on the CPU. Takes up to a minute, and prints a report
    /// that you can share. Tries no public relay.
    #[arg(long)]
    full: bool,
    /// Do the checks of --full, time RUN or else a standard run, and write the results to this new file for a GPU report.
    /// The standard run takes at most five minutes.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Also train one whole round of RUN twice, and warn if rounding moves it too far for sharp audits.
    #[arg(long, requires = "run")]
    noise: bool,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Prints one line for each check.
///
/// # Errors
/// The machine cannot take part, or an option is wrong (exit code 2).
pub fn run(args: &DoctorArgs) -> Result<()> {
    let relay = network::relay(Some(&args.relay))?;
    let is_full = args.full || args.report.is_some();
    let checks_network = !(is_full && matches!(relay, Relay::Default));
    let relays = relays(relay)?;
    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None => data_home()?.join("peers"),
    };
    let threads = threads(args.compute.threads)?;
    let device = args.compute.prepare()?;
    let local = OwnSettings {
        device: Some(args.compute.device.clone()),
        relay: Some(args.relay.clone()),
        ..OwnSettings::default()
    };
    let subject = match &args.run {
        Some(run) => Some(Subject::open(run, &local)?),
        None => args.report.is_some().then(Subject::standard).transpose()?,
    };
    let mut report = args.report.as_deref().map(Report::create).transpose()?;
    let is_shared = args.full || subject.is_some();

    let mut checks = Vec::new();
    let mut add = |check: Check| {
        if !args.json {
            println!("{check}");
        }
        if let Some(report) = &mut report {
            report.add(&check);
        }
        checks.push(check);
    };
    add(check_program());
    let speed = check_device(device, threads, args.compute.device == "auto", !is_shared);
    let can_compute = speed.state != State::Problem;
    add(speed);
    if let Some(check) = check_gpu(device) {
        add(check);
    }
    if can_compute {
        check_kernels(device, args.compute.plain_kernels == Some(true))
            .into_iter()
            .for_each(&mut add);
        add(check_sandbox(device, !is_shared));
    }
    add(check_memory(is_wsl()));
    add(check_disk(&dir, !is_shared));
    if let Some(check) = check_clock() {
        add(check);
    }
    if checks_network {
        add(check_network(&relays)?);
    }
    let mut trained = Vec::new();
    for &precision in if is_full { precisions(device) } else { &[] } {
        let rounds = Rounds::train(device, precision)?;
        add(rounds.check());
        trained.push(rounds);
    }
    let subject = subject.filter(|_| can_compute);
    let figures = subject
        .as_ref()
        .and_then(|subject| check_run(subject, &local, &dir, (device, threads), &mut add));
    if let Some(subject) = subject.filter(|_| args.noise && figures.is_some()) {
        add(check_noise(&subject, device, threads));
    }
    report.map_or(Ok(()), Report::finish)?;

    let can_take_part = checks.iter().all(|check| check.state != State::Problem);
    if args.json {
        let mut report = json!({"ok": can_take_part, "checks": checks});
        if is_shared {
            report["versions"] = json!({"murmur": env!("CARGO_PKG_VERSION"), "libtorch": libtorch_version()});
            report["machine"] = self::device::describe(device, threads);
            report["training"] = json!(trained);
            report["run"] = json!(figures);
        }
        print_json(&report)?;
    }
    if !can_take_part {
        bail!("this machine cannot take part yet: each `problem` above says what to do");
    }
    if !args.json {
        let rest = match checks_network {
            true => "",
            false if args.report.is_some() => " To check its network too, run `murmur doctor` alone.",
            false => " To check its network too, leave out --full.",
        };
        println!("This machine can take part.{rest}");
    }
    Ok(())
}

fn check_program() -> Check {
    let libtorch = libtorch_version().unwrap_or_else(|| "of an unknown version".to_owned());
    let text = format!("murmur {} with libtorch {libtorch}", env!("CARGO_PKG_VERSION"));
    Check::new("program", State::Ok, text)
}

/// Reads the version of the libtorch that this process uses.
fn libtorch_version() -> Option<String> {
    let loaded = fs::read_to_string("/proc/self/maps").ok()?;
    // Each line ends with the path of a loaded file.
    let library = loaded.lines().find(|line| line.ends_with("/libtorch_cpu.so"))?;
    version_in(Path::new(&library[library.find('/')?..]).parent()?.parent()?)
}

fn check_memory(is_wsl: bool) -> Check {
    let Some(free) = memory::free() else {
        return Check::new("memory", State::Ok, "this system does not say how much is free");
    };
    let whose = match free.is_limited {
        true => "left by the control group of this process (a container or a service)",
        false => "free",
    };
    let found = format!("{} {whose}", Bytes(free.bytes));
    let training = TrainingConfig::default();
    let fits = |name: &str| {
        let needed = ModelConfig::preset(name).map(|model| memory_of(&(&model).into(), &training));
        needed.is_some_and(|needed| needed <= free.bytes)
    };
    let more = match is_wsl {
        true => {
            " WSL2 gets half of the computer's memory, unless you raise `memory` in the file `.wslconfig` on Windows."
        }
        false => "",
    };
    match ModelConfig::presets().filter(|(name, _)| fits(name)).last() {
        Some((largest, _)) => {
            let text = format!("{found}, enough to train models up to the size `{largest}` on the processor");
            Check::new(
                "memory",
                State::Ok,
                if is_wsl { format!("{text}.{more}") } else { text },
            )
        }
        None => {
            let text = format!("{found}, too little for any model. End other programs, or raise the limit.{more}");
            Check::new("memory", State::Problem, text)
        }
    }
}

/// Checks the disk on which a peer's files would be. The folder need not exist yet.
fn check_disk(dir: &Path, names_folder: bool) -> Check {
    let free = place::must_be_usable(&PeerDir::new(dir)).and_then(|()| free_disk(dir));
    let free = match free {
        Ok(free) => free,
        Err(error) if names_folder => return Check::new("disk", State::Problem, describe(&error)),
        Err(_) => {
            let text = "the folder for a peer's files cannot be used. To see why, leave out --full and the run.";
            return Check::new("disk", State::Problem, text);
        }
    };
    let (state, advice) = match free {
        0..100_000_000 => (
            State::Problem,
            ", too little for any run. Free some space, or choose another --dir.",
        ),
        100_000_000..1_000_000_000 => (
            State::Warning,
            ", enough for small runs only. Free some space, or choose another --dir.",
        ),
        _ => (State::Ok, ""),
    };
    let folder = match names_folder {
        true => dir.to_string_lossy(),
        false => "a peer's files".into(),
    };
    let text = format!("{} free for {folder}{advice}", Bytes(free));
    if state != State::Problem && observer::mounts::is_lost_with_container(dir) {
        let text = format!(
            "{}. The folder is {}.",
            text.trim_end_matches('.'),
            place::CONTAINER_LAYER
        );
        return Check::new("disk", State::Warning, text);
    }
    Check::new("disk", state, text)
}

/// Checks whether the system synchronises its clock. Returns `None` if it does not say.
fn check_clock() -> Option<Check> {
    // SAFETY: `timex` consists of numbers, so all of its bytes may be zero.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes into `clock` alone. It changes no setting of the system, because `clock.modes` is zero.
    match unsafe { libc::ntp_adjtime(&raw mut clock) } {
        ..0 => None,
        libc::TIME_ERROR => {
            let text = "not synchronised with a time server. Peers need no common time, but with a wrong date this machine cannot connect to a relay. If `date` is wrong: sudo timedatectl set-ntp true";
            Some(Check::new("clock", State::Warning, text))
        }
        _ => Some(Check::new("clock", State::Ok, "synchronised with a time server")),
    }
}

/// Returns the relays that a peer would use.
///
/// # Errors
/// `--relay` is not a URL (exit code 2).
fn relays(relay: Relay) -> Result<Vec<Arc<RelayConfig>>> {
    match relay {
        Relay::None => Ok(Vec::new()),
        Relay::Default => Ok(default_relay_map().relays()),
        Relay::Url(text) => {
            let url: RelayUrl = text.parse().map_err(|_| {
                usage(format!(
                    "--relay {text}: this is not a URL; expected, for example, https://relay.example.org"
                ))
            })?;
            // Relays without TLS answer over TCP only.
            let quic = (url.scheme() == "https").then(RelayQuicConfig::default);
            Ok(vec![Arc::new(RelayConfig::new(url, quic))])
        }
    }
}

/// Checks that this process can open a UDP socket, and that one of the relays answers, if there are any.
///
/// # Errors
/// The runtime for network requests cannot start.
fn check_network(relays: &[Arc<RelayConfig>]) -> Result<Check> {
    if let Err(error) = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) {
        let text = format!(
            "this process may not open a UDP socket ({error}), and peers need one. Allow it in the settings of the container or service."
        );
        return Ok(Check::new("network", State::Problem, text));
    }
    if relays.is_empty() {
        let text =
            "UDP sockets can be opened. Without a relay, only peers that can reach this machine directly work with it.";
        return Ok(Check::new("network", State::Ok, text));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (tcp, udp) = runtime.block_on(async {
        let dns = coordinatorless::net::dns_resolver();
        let tcp = relays.iter().map(|relay| register(relay, &dns).boxed_local());
        let with_udp = relays
            .iter()
            .filter_map(|relay| Some((&relay.url, relay.quic.as_ref()?.port)));
        // Asks over both IPv4 and IPv6, because some networks have only one of them.
        let udp = with_udp
            .flat_map(|(url, port)| [false, true].map(|ipv6| ask_over_udp(url, port, ipv6, &dns).boxed_local()));
        let udp: Vec<_> = udp.collect();
        let udp = async {
            match udp.is_empty() {
                true => None,
                false => Some(first(udp).await),
            }
        };
        join(first(tcp.collect()), udp).await
    });
    // Does not wait for DNS lookups, which may still run in the background.
    runtime.shutdown_background();
    Ok(judge_relays(tcp, udp))
}

/// Says what the answers of relays mean. `udp` is `None` if the relay does not use UDP.
fn judge_relays(tcp: Result<()>, udp: Option<Result<()>>) -> Check {
    let (state, text) = match (tcp, udp) {
        (Ok(()), None) => (State::Ok, "UDP sockets can be opened, and the relay answers".to_owned()),
        (Ok(()), Some(Ok(()))) => (State::Ok, "a relay answers, also over UDP".to_owned()),
        (Ok(()), Some(Err(_))) => (
            State::Warning,
            "a relay answers, but not over UDP, which a firewall seems to block. This machine can take part, but all its traffic makes a detour over the relay. Allow outgoing UDP to make it faster.".to_owned(),
        ),
        (Err(error), udp) if describe(&error).contains("invalid peer certificate") => (
            if matches!(udp, Some(Ok(()))) { State::Warning } else { State::Problem },
            format!(
                "the relay's certificate is not trusted ({}). Check the relay's name and this machine's date. If the relay or your network has an authority of its own, name its certificate in SSL_CERT_FILE.",
                describe(&error)
            ),
        ),
        (Err(error), Some(Ok(()))) => (
            State::Warning,
            format!(
                "a relay answers over UDP, but not over HTTPS ({}). This machine can take part only with peers that it reaches directly. Allow outgoing connections to port 443.",
                describe(&error)
            ),
        ),
        (Err(error), _) => (
            State::Problem,
            format!(
                "no relay answers ({}). Check the internet connection, and whether a firewall blocks this program. Peers on this machine or in one network need no relay: --relay none.",
                describe(&error)
            ),
        ),
    };
    Check::new("network", state, text)
}

/// Returns as soon as one of several attempts has succeeded.
///
/// # Errors
/// All attempts failed, or none has succeeded within [`PATIENCE`].
async fn first(attempts: Vec<LocalBoxFuture<'_, Result<()>>>) -> Result<()> {
    match timeout(PATIENCE, select_ok(attempts)).await {
        Ok(found) => found.map(drop),
        Err(_) => Err(anyhow!("no answer within {} seconds", PATIENCE.as_secs())),
    }
}

/// Connects to a relay as a peer does.
async fn register(relay: &RelayConfig, dns: &DnsResolver) -> Result<()> {
    let tls = authorities().client_config(default_provider())?;
    let client = ClientBuilder::new(relay.url.clone(), SecretKey::generate(), dns.clone()).tls_client_config(tls);
    match proxy_for(&relay.url) {
        Some(proxy) => {
            let through = format!("through the proxy {}", proxy.host_str().unwrap_or_default());
            client.proxy_url(proxy).connect().await.context(through)?
        }
        None => client.connect().await?,
    };
    Ok(())
}

async fn ask_over_udp(relay: &RelayUrl, port: u16, prefer_ipv6: bool, dns: &DnsResolver) -> Result<()> {
    let address = dns.resolve_host(relay, prefer_ipv6, PATIENCE).await?;
    ping(SocketAddr::new(address, port)).await
}

/// Waits for an answer of a QUIC server.
///
/// The packet names a version of QUIC that does not exist. Every server answers such a packet with the versions that it knows (RFC 9000,
/// section 6.1).
async fn ping(server: SocketAddr) -> Result<()> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    // The type of the packet, the version, and the length of the connection's id, which is all zeros. Servers ignore packets of less than
    // 1200 bytes.
    let mut packet = [0; 1200];
    packet[..6].copy_from_slice(&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8]);
    loop {
        socket.send(&packet).await?;
        // Sends the packet again after a second, because it or the answer can get lost.
        if let Ok(answer) = timeout(Duration::from_secs(1), socket.recv(&mut [0; 1500])).await {
            answer?;
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use iroh::endpoint::presets;
    use iroh::{Endpoint, RelayMode};

    use super::*;

    #[test]
    fn a_quic_server_answers_over_udp_and_a_closed_port_does_not() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let server = Endpoint::builder(presets::Minimal)
                .relay_mode(RelayMode::Disabled)
                .clear_ip_transports()
                .bind_addr("127.0.0.1:0")
                .unwrap();
            let server = server.bind().await.unwrap();
            ping(server.bound_sockets()[0]).await.unwrap();
            server.close().await;

            let closed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            assert!(ping(closed).await.is_err());
        });
    }

    #[test]
    fn a_firewall_is_explained_by_what_still_passes() {
        let failed = || Err(anyhow!("connection refused"));
        for (tcp, udp, state, words) in [
            (Ok(()), Some(Ok(())), State::Ok, "also over UDP"),
            (Ok(()), None, State::Ok, "answers"),
            (Ok(()), Some(failed()), State::Warning, "Allow outgoing UDP"),
            (failed(), Some(Ok(())), State::Warning, "connection refused"),
            (failed(), Some(failed()), State::Problem, "--relay none"),
            (failed(), None, State::Problem, "--relay none"),
        ] {
            let check = judge_relays(tcp, udp);
            assert_eq!(check.state, state, "{}", check.text);
            assert!(check.text.contains(words), "{}", check.text);
        }
    }

    #[test]
    fn a_disk_says_what_is_wrong_with_it() {
        let home = tempfile::tempdir().unwrap();
        assert_ne!(
            check_disk(&home.path().join("not/there/yet"), true).state,
            State::Problem
        );
        let file = home.path().join("file");
        fs::write(&file, "").unwrap();
        let check = check_disk(&file, true);
        assert_eq!(check.state, State::Problem);
        assert!(check.text.contains("is a file"), "{}", check.text);
        assert!(!check_disk(&file, false).text.contains('/'));
    }
}
