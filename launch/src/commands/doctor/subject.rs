//! The run that `murmur doctor` is to try: from its file, or from the peers of a ticket.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use coordinatorless::config::RunConfig;
use coordinatorless::net::{Access, Net};
use coordinatorless::node::join;
use coordinatorless::store::Store;
use coordinatorless::ticket::{self, Ticket};
use observer::folders::create_cache;
use observer::output::{Progress, usage};
use observer::passes::keep_pass;
use observer::peer_dir::{OwnSettings, PeerDir};

use crate::forecast::Expected;
use crate::model::captured::read_graph;
use crate::model::source::Originals;
use crate::model::start_model::workload_of;
use crate::peer::joining::{admission, network};
use crate::peer::resources::capacity;
use crate::run_file::{RunPlan, Workload, must_describe_a_run};
use crate::trainer_config::trainer_of;

pub struct Subject {
    /// The run's first settings, without amendments.
    pub config: RunConfig,
    pub work: Workload,
    /// The members that a founder plans for. A ticket and the standard run have none.
    pub members: Option<usize>,
}

impl Subject {
    /// # Errors
    /// The file or the ticket is invalid (exit code 2), or no peer answers.
    pub fn open(run: &Path, local: &OwnSettings) -> Result<Self> {
        let text = ticket::unwrapped(&run.to_string_lossy());
        if !run.exists() && ticket::is_mentioned(&text) {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()?;
            let subject = runtime.block_on(Self::visit(&text, local.clone()));
            runtime.shutdown_background();
            return subject;
        }
        must_describe_a_run(run, &[])?;
        Self::of_plan(&RunPlan::load(run, &[])?)
    }

    /// Returns the run of `--report`, which is the same on every computer.
    pub fn standard() -> Result<Self> {
        let plan = RunPlan::parse(include_str!("standard.toml"), &[], Path::new(""))?;
        Ok(Self {
            members: None,
            ..Self::of_plan(&plan)?
        })
    }

    fn of_plan(plan: &RunPlan) -> Result<Self> {
        Ok(Self {
            config: Originals::draft_of(plan)?,
            work: plan.workload(),
            members: Some(Expected::of(plan)?.members),
        })
    }

    /// Asks the ticket's peers under a new key, which does not join, and so takes no seat of a pass.
    async fn visit(text: &str, mut local: OwnSettings) -> Result<Self> {
        let (ticket, cache): (Ticket, _) = (text.parse().map_err(usage)?, create_cache());
        let folder = tempfile::tempdir_in(&cache);
        let folder = folder.with_context(|| format!("cannot write to {}", cache.display()))?;
        let dir = PeerDir::new(folder.path());
        keep_pass(&dir, text)?;
        // A run on this machine needs no port that others can reach.
        let mut hosts = ticket.peers.iter().flat_map(|peer| &peer.direct).map(SocketAddr::ip);
        if hosts.clone().all(|host| host.is_loopback()) {
            local.bind = hosts.next().map(|host| SocketAddr::new(host, 0));
        }
        let store = Store::open(dir.path())?;
        let (net, _events) = network::start(&dir, &store, &dir.key()?, ticket.run, &local, Some(&ticket)).await?;
        let subject = Self::fetch(&net, &dir, &ticket).await;
        net.shutdown().await;
        subject.map_err(|error| admission::explain(&net, Some(&ticket), error))
    }

    async fn fetch(net: &Net, dir: &PeerDir, ticket: &Ticket) -> Result<Self> {
        let peers = Vec::from_iter(ticket.peers.iter().map(|peer| peer.id));
        let config = join::run_config(net, ticket, &peers).await.context(
            "cannot get the run's settings; check the network with `murmur doctor` alone, or ask for a new ticket",
        )?;
        if !config.to_typed().steering.inviters.is_empty() {
            net.set_access(Access::Closed);
        }
        let (model, _) = trainer_of(&config)?;
        capacity::must_have_room(
            model.outline().map_or(0, |outline| outline.bytes.saturating_mul(2)),
            dir,
        )?;
        network::fetch_graph(net, dir, &config, &peers, &Progress::new(true)).await?;
        let graph = model.outline().map(|outline| read_graph(dir, outline)).transpose()?;
        Ok(Self {
            work: workload_of(&config, graph.as_ref())?,
            config,
            members: None,
        })
    }
}
