//! The node's background task for the past: writes milestones, prunes, and fetches what is missing.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::ages::{YOUNG_ROUNDS, kept_rounds, latest_base};
use super::missing::{fetch_notes, fetch_records};
use super::replay::{add_milestone, complete_journal};
use super::start::left_behind;
use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::net::Net;
use crate::node::context::{NodeError, on_disk};
use crate::store::{MILESTONE_ROUNDS, Store, StoreError};
use crate::types::*;

/// Time between two looks at the store.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause between two attempts that ask other peers doubles up to this length.
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// The message for a peer that cannot catch up.
pub(in crate::node) const LEFT_BEHIND: &str = "this peer was away for so long that the members it reaches have deleted the records that it lacks, so its work does not count. Stop it, and run `murmur join TICKET` in the same directory with a fresh ticket from a member that you trust; it keeps its key and its points";

struct Keeper {
    net: Net,
    store: Arc<Store>,
    config: Arc<RunConfig>,
    run: RunId,
    /// The last round at the previous attempt that asked other peers.
    tip: Option<Round>,
    has_warned: bool,
}

/// Completes the journal. The node must await this before it stores a record.
pub(in crate::node) async fn prepare(store: Arc<Store>, config: Arc<RunConfig>, run: RunId) -> Result<(), NodeError> {
    on_disk(move || {
        complete_journal(&store, &config, run);
        Ok(())
    })
    .await
}

/// Runs until the node ends.
pub(in crate::node) async fn run(net: Net, store: Arc<Store>, config: Arc<RunConfig>, run: RunId) {
    let mut keeper = Keeper {
        net,
        store,
        config,
        run,
        tip: None,
        has_warned: false,
    };
    let (mut pause, mut due, mut has_failed) = (PAUSE, Instant::now(), false);
    loop {
        sleep(PAUSE).await;
        let mut outcome = keeper.tidy().await;
        if outcome.is_ok() && Instant::now() >= due {
            outcome = keeper.ask_others().await;
            pause = (pause * 2).min(MAX_PAUSE);
            due = Instant::now() + pause;
        }
        // A change of branch makes one attempt fail.
        if let Some(error) = outcome.as_ref().err().filter(|_| has_failed) {
            tracing::warn!("this peer cannot tidy its old records, and tries again later: {error}");
            sleep(MAX_PAUSE).await;
        }
        has_failed = outcome.is_err();
    }
}

impl Keeper {
    async fn chain(&self) -> Result<ChainState, NodeError> {
        let store = self.store.clone();
        let stored = on_disk(move || store.chain_state(Round(u64::MAX))).await?;
        Ok(stored.unwrap_or_else(|| ChainState::genesis_of(self.run, &self.config)))
    }

    /// Repeats a step on the disk until it returns `false`. The node can end between two steps.
    async fn repeat(
        &self,
        step: impl Fn(&Store, &RunConfig) -> Result<bool, StoreError> + Copy + Send + 'static,
    ) -> Result<(), NodeError> {
        loop {
            let (store, config) = (self.store.clone(), self.config.clone());
            if !on_disk(move || step(&store, &config)).await? {
                return Ok(());
            }
        }
    }

    /// Writes milestones, and deletes old records. A young run needs neither.
    async fn tidy(&self) -> Result<(), NodeError> {
        let chain = self.chain().await?;
        let (run, tip) = (chain.agreed.run, chain.agreed.round);
        if tip.0 < YOUNG_ROUNDS {
            return Ok(());
        }
        let last = Round(tip.0 - tip.0 % MILESTONE_ROUNDS);
        self.repeat(move |store, config| add_milestone(store, config, run, last))
            .await?;
        let old = Round(tip.0.saturating_sub(kept_rounds(&self.config))).min(latest_base(&self.config, &chain));
        self.repeat(move |store, _| Ok(store.prunes()? && store.prune_some(old)?))
            .await
    }

    /// Fetches missing notes and records, and warns if this peer cannot catch up.
    async fn ask_others(&mut self) -> Result<(), NodeError> {
        let chain = self.chain().await?;
        let (net, store, last) = (&self.net, self.store.clone(), self.store.unnoted()?);
        if last > Round(0)
            && let Some(notes) = fetch_notes(net, &chain, last).await
        {
            on_disk(move || store.put_missing_notes(&notes)).await?;
        }
        let lacks_records = self.store.base()? > Round(0) && !self.store.prunes()?;
        if lacks_records && fetch_records(net, &self.store, &self.config, chain.agreed.run).await? {
            tracing::info!("this peer has fetched all records of the run");
        }
        let stands = self.tip.replace(chain.agreed.round) == Some(chain.agreed.round);
        if !self.has_warned && (stands || chain.authority.contested().is_some()) {
            let peers = net.connected();
            self.has_warned = left_behind(net, &self.config, &chain, &peers, MAX_PAUSE)
                .await
                .is_some();
            if self.has_warned {
                tracing::warn!("{LEFT_BEHIND}");
            }
        }
        Ok(())
    }
}
