//! `murmur relay`: runs a relay, which connects peers that cannot reach each other directly.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::net::{RelayCertificate, RelayServer};

use crate::output::{Bytes, complain, usage};

const DEFAULT_BIND: &str = "0.0.0.0:3340";
/// How often the certificate's files are checked. The server reads them as often, and says nothing if that fails.
const CHECK_EVERY: Duration = Duration::from_secs(3600);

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
        if let Some((cert, key)) = args.cert.clone().zip(args.key.clone()) {
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(CHECK_EVERY).await;
                    renewal_failure(&cert, &key).await.inspect(|text| complain(text));
                }
            });
        }
        tokio::signal::ctrl_c().await?;
        Ok(server.shutdown().await?)
    })
}

/// Returns a warning if a running relay cannot take over the certificate that its files hold now.
async fn renewal_failure(cert: &Path, key: &Path) -> Option<String> {
    let why = RelayCertificate::open(cert, key).await.err()?;
    Some(format!(
        "the certificate cannot be renewed: {why}. Repair the files, or peers will refuse this relay when its certificate expires, if not earlier"
    ))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_renewal_that_cannot_be_read_is_named() {
        let home = tempfile::tempdir().unwrap();
        let [cert, key] = ["cert.pem", "key.pem"].map(|name| home.path().join(name));
        std::fs::write(&cert, "").unwrap();
        let warning = renewal_failure(&cert, &key).await.unwrap();
        assert!(warning.contains("cert.pem has no certificate"), "{warning}");
    }
}
