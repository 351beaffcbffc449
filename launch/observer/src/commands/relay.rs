//! `murmur relay`: runs a relay, which connects peers that cannot reach each other directly.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::net::{RelayCertificate, RelayServer};

use crate::output::{Bytes, complain, usage};

const DEFAULT_BIND: &str = "0.0.0.0:3340";

#[derive(Debug, Args)]
pub struct RelayArgs {
    /// Address and TCP port to listen on.
    #[arg(long, default_value = DEFAULT_BIND, value_name = "ADDR:PORT")]
    pub bind: SocketAddr,
    /// Take at most this many bytes per second from one peer, such as 5M [default: no limit].
    #[arg(long, value_name = "BYTES")]
    pub max_rate: Option<Bytes>,
    /// Certificate for this machine's name, as PEM with its chain. With it, the relay speaks HTTPS and helps peers to direct
    /// connections, for which it also needs UDP port 7842. The file is read again every hour.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// The certificate's private key, as PEM.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
}

/// Serves until Ctrl-C.
pub fn run(args: &RelayArgs) -> Result<()> {
    let bind = args.bind;
    if bind.to_string() == DEFAULT_BIND && std::env::var_os("MURMUR_BIND").is_some() {
        complain(&format!(
            "MURMUR_BIND is only for peers, so the relay listens on {bind}; choose another address with --bind"
        ));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let max_rate = args.max_rate.map(|rate| rate.0);
        let server = match args.cert.as_ref().zip(args.key.as_ref()) {
            Some((cert, key)) => {
                let certificate = RelayCertificate::open(cert, key).await.map_err(usage)?;
                RelayServer::start_with_tls(bind, max_rate, certificate).await
            }
            None => RelayServer::start(bind, max_rate).await,
        };
        let server = server.map_err(|error| usage(format!("cannot listen on {bind}: {error}")))?;
        announce(args, server.addr().context("the relay has no address")?);
        tokio::signal::ctrl_c().await?;
        Ok(server.shutdown().await?)
    })
}

/// Prints the address for scripts, and tells the user how peers use the relay.
fn announce(args: &RelayArgs, at: SocketAddr) {
    let scheme = if args.cert.is_some() { "https" } else { "http" };
    println!("{scheme}://{at}");
    let (port, discovery) = (at.port(), RelayServer::DISCOVERY_PORT);
    let url = match (&args.cert, at.ip().is_unspecified()) {
        (Some(_), _) => format!("https://HOST:{port}, where HOST is the name in the certificate"),
        (None, true) => format!("http://HOST:{port}, where HOST is this machine's name or address"),
        (None, false) => format!("http://{at}, or with the name by which they reach this machine"),
    };
    eprintln!("The relay is running. Start peers with --relay {url}.");
    match args.cert {
        Some(_) => eprintln!("The firewall must let in TCP port {port} and UDP port {discovery}."),
        None => eprintln!(
            "It carries all traffic between peers behind routers. With --cert and --key, it helps them to direct connections."
        ),
    }
    if args.max_rate.is_none() {
        eprintln!("Every program that uses iroh can use it, at any rate. To limit that, give --max-rate.");
    }
}
