//! `murmur relay`: runs a relay, which connects peers that cannot reach each other directly.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::net::RelayServer;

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
        let server = RelayServer::start(bind, args.max_rate.map(|rate| rate.0))
            .await
            .map_err(|error| usage(format!("cannot listen on {bind}: {error}")))?;
        let at = server.addr().context("the relay has no address")?;
        println!("http://{at}");
        eprintln!("The relay is running. Start peers with --relay http://{at}, or with the name by which they reach this machine.");
        tokio::signal::ctrl_c().await?;
        Ok(server.shutdown().await?)
    })
}
