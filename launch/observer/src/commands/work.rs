//! `murmur work`: finds the run that pays this machine best, and lets it train there.
//!
//! The command starts `murmur join` for the best run, and looks again from time to time. It moves to another run if that pays much better, if the money
//! of the present one is at an end, or if the sponsor's contract does not follow the run's own ledger. It does not know before joining whether this machine
//! has enough memory for a run; if `murmur join` refuses, it tries the next one.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::evm::Address;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::RunId;
use tokio::signal::unix::{SignalKind, signal};

use super::payout::accepted::AllSeries;
use super::payout::contract::Contract;
use crate::ethereum::{Node, Refusal, abi, cost, standard_offers};
use crate::events::Status;
use crate::folders::data_home;
use crate::mounts::is_lost_with_container;
use crate::output::{Progress, describe, exit, thousands, usage};
use crate::peer_dir::{ENDS_WITH_STDIN, PeerDir};

/// Another run must pay this many times as much as the present one, because a member that leaves loses the pay of its last rounds.
const GAIN: f64 = 1.25;
/// Maximum time until the next search for a better run, if this machine has just joined a run, found none, or could not
/// search. The records of a new run show whether the sponsor's contract follows them.
const SOON: Duration = Duration::from_secs(600);
/// A peer that does not stop within this time is killed.
const STOPS_WITHIN: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub struct WorkArgs {
    /// Address of the contract that lists all offers [default: the one that `murmur offer` uses].
    #[arg(long, value_name = "ADDRESS")]
    offers: Option<Address>,
    /// Address of the token in which you want to be paid.
    #[arg(long, value_name = "ADDRESS")]
    token: Address,
    /// URL of a node of the token's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL", hide_env_values = true)]
    rpc: String,
    /// Look for a better run after so many hours.
    #[arg(long, value_name = "HOURS", default_value_t = 24.0)]
    every: f64,
    /// Options for `murmur join`, such as: -- --max-upload 5M
    #[arg(last = true, value_name = "OPTIONS")]
    join: Vec<OsString>,
}

/// A run with money for its members.
#[derive(Clone, Debug)]
struct Offer {
    run: RunId,
    /// The ticket to try next.
    ticket: String,
    /// Price that all sponsors together pay for 10^12 points, in the token's smallest unit.
    price: u128,
}

impl Offer {
    /// The points per hour that this machine last earned in this run. `None` if it has earned nothing there.
    fn speed(&self) -> Option<f64> {
        let dir = PeerDir::default_for(self.run).ok()?;
        let points = Status::read(dir.path())?.me.earning_per_hour;
        (points > 0.0).then_some(points)
    }
}

/// Returns how much each run pays this machine per hour. Only the ratios between the results matter. For a run in which
/// the machine has not worked yet, assumes its mean number of points per hour in the other runs: with the usual
/// settings, a point stands for the same amount of computing in every run.
fn pay(offers: &[Offer], speed: impl Fn(&Offer) -> Option<f64>) -> Vec<f64> {
    let speeds: Vec<Option<f64>> = offers.iter().map(speed).collect();
    let known: Vec<f64> = speeds.iter().flatten().copied().collect();
    let mean = match known.len() {
        0 => 1.0,
        count => known.iter().sum::<f64>() / count as f64,
    };
    let offers = offers.iter().zip(speeds);
    offers
        .map(|(offer, speed)| offer.price as f64 * speed.unwrap_or(mean))
        .collect()
}

/// Returns the run to work in: the best one, or the present one unless the best pays much more.
fn choose<'a>(offers: &'a [Offer], pay: &[f64], present: Option<RunId>) -> Option<&'a Offer> {
    let each = || offers.iter().zip(pay);
    let (best, most) = each().max_by(|one, other| one.1.total_cmp(other.1))?;
    let present = each().find(|(offer, pay)| Some(offer.run) == present && **pay * GAIN >= *most);
    Some(present.map_or(best, |(offer, _)| offer))
}

/// The run in which this machine works.
struct Job {
    run: RunId,
    /// The ticket with which the peer joins, unless it returns to the run.
    ticket: Option<String>,
    peer: Child,
}

struct Worker<'a> {
    args: &'a WorkArgs,
    /// The contract that lists all offers.
    directory: Address,
    /// All searches use this node, so that none sees an older block than the one before it.
    node: Arc<Node>,
    every: Duration,
    progress: Progress,
    job: Option<Job>,
    /// Runs that this machine could not join, or in which its peer ended, with the time when this happened. Searches
    /// ignore them for `every`.
    left_out: BTreeMap<RunId, Instant>,
    /// Tickets with which this machine could not join, in the same way. Another offer may have a better one.
    failed: BTreeMap<String, Instant>,
}

/// Refuses to begin in a default folder that vanishes with its container, together with the keys that own the pay.
fn must_outlast_container() -> Result<()> {
    let peers = data_home()?.join("peers");
    if std::env::var_os("XDG_DATA_HOME").is_some() || peers.exists() || !is_lost_with_container(&peers) {
        return Ok(());
    }
    Err(usage(format!(
        "the default folder {} is in this container's own layer: when the container is removed, the keys that own your pay are lost. Set XDG_DATA_HOME to a folder on a volume, or to one of the container to accept that loss",
        peers.display()
    )))
}

/// Works for the best offer until Ctrl-C.
pub fn run(args: &WorkArgs) -> Result<()> {
    must_outlast_container()?;
    let every = Duration::try_from_secs_f64(3600.0 * args.every)
        .ok()
        .filter(|every| !every.is_zero());
    let mut worker = Worker {
        args,
        directory: args.offers.unwrap_or_else(standard_offers),
        node: Arc::new(Node::new(&args.rpc)?),
        every: every.ok_or_else(|| usage(format!("--every {}: expected a number of hours above 0", args.every)))?,
        progress: Progress::new(false),
        job: None,
        left_out: BTreeMap::new(),
        failed: BTreeMap::new(),
    };
    let stopping = on_signal()?;
    // Fails if this machine cannot look for work at all.
    let mut next_look = worker.look()?;
    while !stopping.load(Ordering::Relaxed) {
        if worker.has_ended()? || Instant::now() >= next_look {
            next_look = match worker.look() {
                Ok(next) => next,
                Err(error) => {
                    worker
                        .progress
                        .note(&format!("cannot look for work now: {}", describe(&error)));
                    Instant::now() + SOON.min(worker.every)
                }
            };
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    worker.stop()
}

/// Returns a flag that becomes true on Ctrl-C or SIGTERM. The second signal ends this process at once.
fn on_signal() -> Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    drop(guard);
    let flag = Arc::new(AtomicBool::new(false));
    let raised = flag.clone();
    std::thread::spawn(move || {
        let [mut interrupt, mut terminate] = signals;
        runtime.block_on(async {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if raised.swap(true, Ordering::Relaxed) {
                    exit(130);
                }
            }
        });
    });
    Ok(flag)
}

/// Whether this machine has a peer of the run, which returns without a ticket.
fn has_joined(run: RunId) -> bool {
    PeerDir::default_for(run).is_ok_and(|dir| dir.run_file().is_file())
}

impl Worker<'_> {
    /// Returns whether the peer has ended by itself. The peer has printed the reason.
    fn has_ended(&mut self) -> Result<bool> {
        let Some(job) = &mut self.job else { return Ok(false) };
        if job.peer.try_wait()?.is_none() {
            return Ok(false);
        }
        match job.ticket.take().filter(|_| !has_joined(job.run)) {
            Some(ticket) => self.failed.insert(ticket, Instant::now()),
            None => self.left_out.insert(job.run, Instant::now()),
        };
        self.job = None;
        Ok(true)
    }

    /// Looks for the best run, and moves there if it is worth it. Returns the time of the next look.
    fn look(&mut self) -> Result<Instant> {
        let (every, soon) = (self.every, SOON.min(self.every));
        self.left_out.retain(|_, since| since.elapsed() < every);
        self.failed.retain(|_, since| since.elapsed() < every);
        let offers = self.offers()?;
        let present = self.job.as_ref().map(|job| job.run);
        let Some(offer) = choose(&offers, &pay(&offers, Offer::speed), present) else {
            self.progress
                .note("no run that this machine can join pays in this token now; it waits for one");
            self.stop()?;
            return Ok(Instant::now() + soon);
        };
        if present == Some(offer.run) {
            return Ok(Instant::now() + every);
        }
        self.stop()?;
        self.progress.note(&format!(
            "working in run {}, which pays {} of the token's smallest unit for 1,000,000,000,000 points",
            offer.run.short(),
            thousands(offer.price)
        ));
        self.job = Some(Job {
            run: offer.run,
            ticket: (!has_joined(offer.run)).then(|| offer.ticket.clone()),
            peer: self.join(offer)?,
        });
        Ok(Instant::now() + soon)
    }

    /// Starts a peer in a run.
    fn join(&self, offer: &Offer) -> Result<Child> {
        let program = crate::program::beside("murmur").context("cannot find out where this program is")?;
        let dir = PeerDir::default_for(offer.run)?;
        let mut join = Command::new(program);
        join.arg("join");
        // A peer that returns to a run needs no ticket, and the offer's ticket may be false.
        if !has_joined(offer.run) {
            join.arg(&offer.ticket);
        }
        join.arg("--dir").arg(dir.path()).args(&self.args.join);
        // The peer leaves the run when this pipe is closed. It has a process group of its own, so that Ctrl-C in the
        // terminal reaches only this process.
        join.stdin(Stdio::piped()).env(ENDS_WITH_STDIN, "1").process_group(0);
        join.spawn().context("cannot start `murmur join`")
    }

    /// Reads all runs whose members get money in the wanted token, and that this machine may be able to join.
    fn offers(&self) -> Result<Vec<Offer>> {
        let (node, directory) = (&self.node, self.directory);
        node.require_offers(directory)?;
        // A failed request fails the whole search. Otherwise the present run could look unpaid, and be left.
        let mut runs: BTreeMap<RunId, Vec<Address>> = BTreeMap::new();
        for payout in node.payouts(directory)? {
            if Address(node.ask(payout, &abi::tokenCall {})?.into()) == self.args.token {
                let run = RunId(node.ask(payout, &abi::runCall {})?.0);
                runs.entry(run).or_default().push(payout);
            }
        }
        runs.retain(|run, _| !self.left_out.contains_key(run));
        let mut offers = Vec::new();
        for (run, payouts) in runs {
            let price = self.price(run, &payouts)?;
            if price > 0
                && let Some(ticket) = self.ticket(run, &payouts)?
            {
                offers.push(Offer { run, ticket, price });
            }
        }
        Ok(offers)
    }

    /// Returns the newest ticket of a run that has not failed. A ticket works only while one of its peers does.
    fn ticket(&self, run: RunId, payouts: &[Address]) -> Result<Option<String>> {
        for payout in payouts.iter().rev() {
            let ticket = self.node.ticket(self.directory, *payout)?;
            // Sponsors can write any ticket.
            if ticket.parse::<Ticket>().is_ok_and(|ticket| ticket.run == run) && !self.failed.contains_key(&ticket) {
                return Ok(Some(ticket));
            }
        }
        Ok(None)
    }

    /// Returns the price that a run's contracts together pay this machine for 10^12 points.
    fn price(&self, run: RunId, payouts: &[Address]) -> Result<u128> {
        // If this machine has worked there, it can compare the contracts with the run's records.
        let dir = PeerDir::default_for(run)?;
        let has_records = dir.path().join("records.redb").is_file() && has_joined(run);
        let all = match has_records.then(|| AllSeries::read_known(&dir)).transpose() {
            // Without the earlier statements, a true contract would look false.
            Ok(all) => all.and_then(|(all, lack)| lack.is_none().then_some(all)),
            Err(error) if self.job.as_ref().is_some_and(|job| job.run == run) => return Err(error),
            Err(error) => {
                tracing::debug!(
                    "the records of run {} cannot be read: {}",
                    run.short(),
                    describe(&error)
                );
                return Ok(0);
            }
        };
        let mut sum: u128 = 0;
        for payout in payouts {
            let contract = Contract::open(self.node.clone(), *payout, run)?;
            let left = match contract.unearned() {
                // A sponsor can choose numbers with which the contract's arithmetic overflows.
                Err(error) if error.downcast_ref().is_some_and(Refusal::is_by_contract) => 0,
                left => left?,
            };
            let price = contract.price()?;
            let pays = all.as_ref().is_none_or(|all| {
                let is_behind = contract.round() > all.present.last_round.0.into();
                let owed = cost(all.present.all_points.saturating_sub(contract.points()), price);
                (is_behind || all.is_followed_from(&contract.last)) && owed < left
            });
            if left > 0 && pays {
                sum = sum.saturating_add(price);
            }
        }
        Ok(sum)
    }

    /// Stops the peer in good order.
    fn stop(&mut self) -> Result<()> {
        let Some(mut job) = self.job.take() else { return Ok(()) };
        drop(job.peer.stdin.take());
        let begun = Instant::now();
        while job.peer.try_wait()?.is_none() {
            if begun.elapsed() > STOPS_WITHIN {
                job.peer.kill()?;
                job.peer.wait()?;
                bail!("the peer in run {} did not stop, so it was killed", job.run.short());
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(run: u8, price: u128) -> Offer {
        Offer {
            run: RunId([run; 32]),
            ticket: String::new(),
            price,
        }
    }

    #[test]
    fn pay_is_price_times_speed_and_the_mean_speed_for_an_unknown_run() {
        let offers = [offer(1, 10), offer(2, 20), offer(3, 30)];
        let speed = |offer: &Offer| [None, Some(4.0), Some(2.0), None][usize::from(offer.run.0[0])];
        assert_eq!(pay(&offers, speed), [40.0, 40.0, 90.0]);
        assert_eq!(pay(&offers, |_| None), [10.0, 20.0, 30.0]);
    }

    #[test]
    fn a_machine_moves_only_for_much_more() {
        let offers = [offer(1, 10), offer(2, 12), offer(3, 13)];
        let chosen = |offers: &[Offer], present: Option<u8>| {
            let pay = pay(offers, |_| None);
            choose(offers, &pay, present.map(|one| RunId([one; 32]))).map(|offer| offer.run.0[0])
        };
        assert_eq!(chosen(&offers, None), Some(3));
        assert_eq!(chosen(&offers, Some(2)), Some(2));
        assert_eq!(chosen(&offers, Some(1)), Some(3));
        // The present run, 9, is no longer offered, because its money is at an end.
        assert_eq!(chosen(&offers, Some(9)), Some(3));
        assert_eq!(chosen(&[], Some(1)), None);
    }
}
