//! `--meet FOLDER`: copies of one command (tasks) find each other through a folder that they share. A cluster's engine may
//! stop any of them at any time, and start it again on any machine.
//!
//! 1. A task locks a slot, which is its peer's directory (`slots`), unless `--dir` names one.
//! 2. The first task creates the run, and shares its settings and text (`folder`). If it is killed meanwhile, the next
//!    holder of its slot continues.
//! 3. Each running peer keeps a ticket in the folder (`tickets`, `keeper`). New peers join with one, and members find
//!    each other's new addresses there.
//! 4. A peer does not start while a ticket names a later round than its own records, and no peer with that round answers.
//!    So it does not train on from old records. The peer with the newest records waits for nobody.
//! 5. A task that waits changes to a better slot as soon as one is free (`process`).

mod folder;
mod keeper;
mod others;
mod process;
mod slots;
mod tickets;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::config::AgreedConfig;
use coordinatorless::net::Net;
use coordinatorless::node::Node;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{Hash, Round, RunId};
use coordinatorless::wire::Keys;
use observer::end::{RunEnded, shown_round};
use observer::output::{Progress, RUINED, describe, exit, exit_code, usage};
use observer::peer_dir::{OwnSettings, PeerDir, UNFINISHED, write_whole};

use self::folder::{Folder, link_files};
use self::keeper::Keeper;
use self::slots::{Holds, Slot};
use self::tickets::Left;
use super::state::directory::must_be_free;
use crate::peer::resources::place;

/// Time between two looks for the run, while another task creates it.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A peer whose ticket names the last round counts as finished once it has left this many requests unanswered, and its
/// ticket has named the same round for [`SILENCE`].
const UNANSWERED: u32 = 3;
const SILENCE: Duration = Duration::from_secs(30);
/// The file in a `--dir` with the name under which it may become the founder. Its path would not do: it may be the same on
/// all machines.
const SLOT_NAME: &str = "slot";
/// The beginning of the founder's name, if the run was created elsewhere. The run's id follows.
const ELSEWHERE: &str = "run-";

/// Returns the directory with the settings of the run in a shared folder, if it has one.
pub fn run_in(folder: &Path) -> Option<PeerDir> {
    Some(Folder::new(folder).run()).filter(|run| run.run_file().is_file())
}

/// One task's part in a shared folder.
pub struct Meeting {
    folder: Folder,
    dir: PeerDir,
    /// `None` if `--dir` names the directory.
    slot: Option<Slot>,
    /// The value of `--rounds`.
    last_round: Option<u64>,
}

impl Meeting {
    /// Takes a slot, unless `dir` names one.
    ///
    /// # Errors
    /// The folder or the directory cannot be used (exit code 2).
    pub fn enter(path: &Path, dir: Option<&Path>, last_round: Option<u64>) -> Result<Self> {
        let folder = Folder::new(path);
        folder.create()?;
        let (dir, slot) = match dir {
            Some(dir) => (PeerDir::new(dir), None),
            None => Slot::take(&folder).map(|slot| (slot.dir(&folder), Some(slot)))?,
        };
        if let Some(slot) = &slot {
            // The Python package reads the slot from this line.
            say(&format!("This task has slot {} of {}.", slot.number, path.display()));
        }
        place::must_be_usable(&dir)?;
        Ok(Self {
            folder,
            dir,
            slot,
            last_round,
        })
    }

    pub fn dir(&self) -> &PeerDir {
        &self.dir
    }

    /// Turns the relay off for a run that this folder's tasks have created. They reach each other directly, so a public
    /// relay would only learn their addresses and keys.
    pub fn choose_relay(&self, local: &mut OwnSettings) {
        let is_own_run = self.folder.founder().is_some_and(|name| !name.starts_with(ELSEWHERE));
        if is_own_run && local.relay.is_none() {
            say("With --meet, this task uses no relay. If members of other networks are to join, add --relay default.");
            local.relay = Some("none".to_owned());
        }
    }

    /// Waits until the folder has a run, and returns its settings. Returns `None` if this task has to create the run.
    ///
    /// # Errors
    /// The directory holds another run than the folder (exit code 2).
    pub fn await_run_or_found(&self) -> Result<Option<AgreedConfig>> {
        if let Some(own) = self.own_run()? {
            self.must_be_for(own.id())?;
            return Ok(Some(own));
        }
        if let Some(agreed) = self.folder.agreed()? {
            return Ok(Some(agreed));
        }
        let name = self.name_to_found()?;
        self.folder.claim(&name)?;
        match self.folder.founder() == Some(name) {
            true => Ok(None),
            false => self.await_run().map(Some),
        }
    }

    /// Returns the id of the run that `murmur join` takes part in: that of the ticket, the directory or the folder.
    ///
    /// # Errors
    /// These are different runs, or none of them has a run (exit code 2).
    pub fn run_to_join(&self, ticket: Option<&Ticket>) -> Result<RunId> {
        let (own, given) = (self.own_run()?.map(|own| own.id()), ticket.map(|ticket| ticket.run));
        if let Some((own, given)) = own.zip(given).filter(|(own, given)| own != given) {
            return Err(self.other_run(&own.short(), given));
        }
        if let Some(run) = own.or(given) {
            return self.must_be_for(run).map(|()| run);
        }
        let is_abandoned = self.folder.founder().is_none_or(|founder| self.name() == Some(founder));
        if is_abandoned && self.folder.agreed()?.is_none() {
            return Err(usage(format!(
                "{} holds no run yet; create one there with `murmur new RUN --meet`, or give the ticket of a run",
                self.folder.path().display()
            )));
        }
        Ok(self.await_run()?.id())
    }

    fn own_run(&self) -> Result<Option<AgreedConfig>> {
        let has_run = self.dir.run_file().is_file();
        has_run.then(|| self.dir.agreed_config()).transpose()
    }

    /// Checks that the folder belongs to `run`. An unused folder does from here on.
    fn must_be_for(&self, run: RunId) -> Result<()> {
        let name = format!("{ELSEWHERE}{run}");
        if self.folder.agreed()?.is_none() {
            self.folder.claim(&name)?;
            let founder = self.folder.founder().unwrap_or_default();
            let is_own = self.name().as_ref() == Some(&founder);
            if founder == name || (is_own && self.dir.run_file().is_file()) {
                return Ok(());
            }
            if is_own || founder.starts_with(ELSEWHERE) {
                return Err(self.other_run("that another command has begun", run));
            }
        }
        match self.await_run()?.id() {
            found if found == run => Ok(()),
            found => Err(self.other_run(&found.short(), run)),
        }
    }

    fn other_run(&self, found: &str, wanted: RunId) -> anyhow::Error {
        usage(format!(
            "{} belongs to the run {found}, but this task's ticket or directory to the run {}; give each run its own folder for --meet",
            self.folder.path().display(),
            wanted.short()
        ))
    }

    /// Returns the name by which the link `founder` would name this task's directory.
    fn name(&self) -> Option<String> {
        match &self.slot {
            Some(slot) => Some(slots::name(slot.number)),
            None => fs::read_to_string(self.dir.path().join(SLOT_NAME)).ok(),
        }
    }

    /// Does the same as [`Self::name`], and gives a `--dir` its name first.
    fn name_to_found(&self) -> Result<String> {
        let name = self.name();
        if self.slot.is_none() {
            if name.is_none() || self.dir.path().join("key").exists() {
                must_be_free(&self.dir)?;
            }
            // This folder tells `murmur new` that the directory is free, although it has a file.
            PeerDir::new(self.dir.path().join(UNFINISHED)).create()?;
        }
        if let Some(name) = name {
            return Ok(name);
        }
        let name = format!("dir-{}", Hash(rand::random()));
        write_whole(&self.dir.path().join(SLOT_NAME), name.as_bytes())?;
        Ok(name)
    }

    fn await_run(&self) -> Result<AgreedConfig> {
        let what = format!(
            "the task that creates the run. If its directory is lost, delete {} and start the tasks again",
            self.folder.founder_path().display()
        );
        self.wait_for(&what, || self.folder.agreed())
    }

    /// Waits until `find` finds something in the folder. Meanwhile this task takes the slot of one that has stopped.
    fn wait_for<T>(&self, what: &str, find: impl Fn() -> Result<Option<T>>) -> Result<T> {
        let mut has_said = false;
        loop {
            if let Some(found) = find()? {
                return Ok(found);
            }
            if !std::mem::replace(&mut has_said, true) {
                say(&format!("Waiting for {what}."));
            }
            if let Some(slot) = &self.slot {
                self.take_better_slot(slot.holds(&self.folder));
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    fn take_better_slot(&self, own: Holds) {
        if self.slot.is_some() && Slot::has_better(&self.folder, own) {
            process::start_again("A slot that is further on has become free");
        }
    }

    /// Returns the peers that a starting peer may ask: those of the folder, and those of the user's ticket.
    pub fn contacts(&self, run: RunId, given: Option<&Ticket>) -> Result<Option<Ticket>> {
        let left = self.folder.tickets().of_others(run, self.dir.key()?.id());
        let all = left.into_iter().map(|left| left.ticket).chain(given.cloned());
        Ok(all.reduce(|mut all, one| {
            all.peers.extend(one.peers);
            all
        }))
    }

    /// Prepares the directory of a new peer: waits for the first ticket, links the text, and takes the folder's pass.
    /// Returns the [`Self::contacts`].
    pub fn prepare_to_join(&self, run: RunId, given: Option<&Ticket>) -> Result<Ticket> {
        self.dir.create()?;
        let contacts = self.wait_for("the first ticket", || self.contacts(run, given))?;
        link_files(&self.folder.run(), &self.dir)?;
        self.folder.admit(&self.dir, &contacts)?;
        Ok(contacts)
    }

    /// Waits until this peer may start: no ticket names a later round than `last`, its last record's, or a peer with the
    /// newest records answers. Returns the ticket of that peer, if it is one of the folder. `last` is `None` for a new peer.
    ///
    /// Ends the process if it would wait for tasks that have finished.
    pub async fn await_newest(&self, net: &Net, run: RunId, last: Option<Round>) -> Result<Option<Ticket>> {
        let last = self.folder.tickets().correct(net.id(), last)?;
        let mut has_said = false;
        let (mut awaited, mut since, mut unanswered) = (None, Instant::now(), 0);
        loop {
            let tickets = self.folder.tickets().of_others(run, net.id());
            others::learn(net, &tickets);
            let Some(newest) = tickets.first().filter(|left| Some(left.round()) > last) else {
                return Ok(None);
            };
            self.take_better_slot(last.map_or(Holds::Nothing, Holds::Records));
            let holder = others::holder(net, &self.folder.tickets(), &tickets, newest.round()).await;
            // Joining fails with the reason for which the members of a private run refuse a new peer.
            let refuser = net.refusals().first().map(|(id, _)| *id).filter(|_| last.is_none());
            if let Some(peer) = holder.or(refuser) {
                return Ok(self.folder.tickets().of(peer).map(|left| left.ticket));
            }
            if awaited.replace(newest.round()) != Some(newest.round()) {
                (since, unanswered) = (Instant::now(), 0);
            }
            unanswered += 1;
            if unanswered >= UNANSWERED && since.elapsed() >= SILENCE {
                self.exit_if_done(net, newest).await;
            }
            if !std::mem::replace(&mut has_said, true) {
                say(&format!(
                    "Waiting for the peer {}, which has records up to round {} and does not answer. If they are lost, delete {}.",
                    newest.owner.short(),
                    newest.round(),
                    self.folder.tickets().path(newest.owner).display()
                ));
            }
            tokio::time::sleep(others::pause(tickets.len())).await;
        }
    }

    async fn exit_if_done(&self, net: &Net, newest: &Left) {
        let end = RunEnded::read(self.folder.run().path());
        let ruin = fs::read_to_string(self.folder.ruin_path()).ok();
        let is_last = self.last_round.is_some_and(|last| newest.round().0 >= last);
        if is_last || end.is_some() || ruin.is_some() {
            say(&format!(
                "The other tasks have finished, in round {}. The peer {} has the model.",
                shown_round(self.folder.run().path(), newest.round().0),
                newest.owner.short()
            ));
            net.shutdown().await;
            let ruin = ruin.or(end.and_then(|end| end.ruin));
            exit(ruin.inspect(|ruin| say(ruin)).map_or(0, |_| RUINED));
        }
    }

    /// Starts this task again if the peer that it fetched from has stopped, since another one may take its place.
    pub async fn start_again_if_gone(&self, net: &Net, ticket: &Ticket) {
        let host = ticket.peers.first().and_then(|peer| self.folder.tickets().of(peer.id));
        if let Some(host) = host.filter(|_| net.refusals().is_empty())
            && !others::has_round(net, host.owner, Round(0)).await
        {
            process::start_again(&format!("The peer {} has stopped", host.owner.short()));
        }
    }

    /// Shares the run's files, before the peer of this task runs.
    pub(super) fn share_run(&self, keys: &Keys) -> Result<()> {
        self.folder.share(&self.dir, keys)?;
        let _ = fs::remove_file(self.folder.ruin_path());
        Ok(())
    }

    pub(super) fn keeper(&self, node: &mut Node) -> Keeper {
        Keeper::new(self.folder.clone(), node)
    }

    /// Tells later tasks that the run has ended, or that its model is ruined. Several peers write at once, and the file of
    /// any of them will do.
    pub(super) fn share_end(&self, outcome: &Result<()>) {
        match (outcome, RunEnded::read(self.dir.path())) {
            (Err(ruin), _) if exit_code(ruin) == RUINED => {
                drop(write_whole(&self.folder.ruin_path(), describe(ruin).as_bytes()))
            }
            (Ok(()), Some(end)) if !end.contested => drop(end.write(self.folder.run().path())),
            _ => {}
        }
    }
}

fn say(text: &str) {
    Progress::new(false).line(text);
}
