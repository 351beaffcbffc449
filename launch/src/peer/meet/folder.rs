//! The files that the tasks of a cluster share.
//!
//! | path | contents |
//! |---|---|
//! | `founder` | a symbolic link that names the slot that creates the run, or the id of a run from elsewhere |
//! | `run/` | `run.toml`, hard links to the text and the start model, the pass of a private run, and the run's end |
//! | `peers/N/`, `peers/N.lock` | a slot and its lock |
//! | `ruin` | why a task has ended with exit code 4, unless a peer has started since |
//! | `tickets/ID` | the ticket of a peer |

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::chain::guests::GuestList;
use coordinatorless::config::AgreedConfig;
use coordinatorless::pass::{Invitation, Refusal, Terms, unix_time};
use coordinatorless::ticket::Ticket;
use coordinatorless::types::Round;
use coordinatorless::wire::Keys;
use observer::output::usage;
use observer::passes::{keep_pass, read_pass};
use observer::peer_dir::{PeerDir, write_whole};
use rustix::fs::{Access, access};

use super::tickets::Tickets;
use crate::model::start_model;

/// Seats of the folder's pass. A slot takes one, once.
const SEATS: u32 = 1024;
/// The pass lasts for ten years. A shorter life would protect nothing, because the inviter's key lies beside it.
const PASS_SECS: u64 = 3650 * 86_400;

/// The folder that `--meet` names.
#[derive(Clone)]
pub struct Folder(PathBuf);

impl Folder {
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates the missing folders. Only their owner can read them, because they hold keys.
    ///
    /// # Errors
    /// The folder cannot be written, or is a peer's directory (exit code 2).
    pub fn create(&self) -> Result<()> {
        let shown = self.0.display();
        if self.0.join("records.redb").exists() {
            return Err(usage(format!(
                "--meet {shown}: this is the directory of one peer; name another folder, and give this one to one task as its --dir"
            )));
        }
        let create = |path: &Path| -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            Ok(access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)?)
        };
        [self.0.clone(), self.peers(), self.tickets().0]
            .iter()
            .try_for_each(|path| {
                create(path).map_err(|error| {
                    usage(format!(
                        "--meet {shown}: cannot write to {} ({error}); name a folder that all tasks can write to",
                        path.display()
                    ))
                })
            })
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn peers(&self) -> PathBuf {
        self.0.join("peers")
    }

    pub fn tickets(&self) -> Tickets {
        Tickets(self.0.join("tickets"))
    }

    /// The files of the run, laid out as in a peer's directory.
    pub fn run(&self) -> PeerDir {
        PeerDir::new(self.0.join("run"))
    }

    /// Reads the run's settings. Returns `None` until a task has shared them.
    pub fn agreed(&self) -> Result<Option<AgreedConfig>> {
        let run = self.run();
        run.run_file().is_file().then(|| run.agreed_config()).transpose()
    }

    pub fn ruin_path(&self) -> PathBuf {
        self.0.join("ruin")
    }

    pub fn founder_path(&self) -> PathBuf {
        self.0.join("founder")
    }

    pub fn founder(&self) -> Option<String> {
        Some(fs::read_link(self.founder_path()).ok()?.to_string_lossy().into_owned())
    }

    /// Makes `name` the founder, unless the folder has one. A symbolic link appears at once with its content, also on
    /// file systems without locks.
    pub fn claim(&self, name: &str) -> Result<()> {
        let path = self.founder_path();
        match symlink(name, &path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists || !path.is_symlink() => Err(usage(format!(
                "cannot create the symbolic link {} ({error}); choose another folder for --meet",
                path.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Shares the run of a peer with the other tasks, unless another peer has done so. All files appear at once.
    pub fn share(&self, dir: &PeerDir, keys: &Keys) -> Result<()> {
        let run = self.run();
        if run.run_file().is_file() {
            return Ok(());
        }
        let aside = PeerDir::new(self.0.join(format!("run.{}.new", keys.id().short())));
        aside.create()?;
        link_files(dir, &aside)?;
        write_whole(&aside.run_file(), &fs::read(dir.run_file())?)?;
        match fs::rename(aside.path(), run.path()) {
            Err(_) if run.run_file().is_file() => fs::remove_dir_all(aside.path()),
            renamed => renamed,
        }
        .with_context(|| format!("cannot create {}", run.path().display()))
    }

    /// Leaves a pass for the other tasks, if this peer is an inviter and the folder has no pass of a present inviter.
    /// A pass that the members have barred is not replaced.
    pub fn invite(&self, list: &GuestList, keys: &Keys, ticket: &Ticket) -> Result<()> {
        if !list.is_inviter(&keys.id()) {
            return Ok(());
        }
        let present = read_pass(&self.run(), ticket.run)?;
        if present.is_none_or(|present| list.check_pass(present.pass()) == Err(Refusal::Invalid)) {
            let terms = Terms::new(SEATS, unix_time() + PASS_SECS, Round(u64::MAX));
            let invitation = Invitation::new(ticket.run, keys, terms, rand::random());
            keep_pass(&self.run(), &ticket.with_pass(&invitation))?;
        }
        Ok(())
    }

    /// Gives a peer the folder's pass, if there is one.
    pub fn admit(&self, dir: &PeerDir, ticket: &Ticket) -> Result<()> {
        if let Some(invitation) = read_pass(&self.run(), ticket.run)? {
            keep_pass(dir, &ticket.with_pass(&invitation))?;
        }
        Ok(())
    }
}

/// Gives `to` the text and the start model of `from`, as hard links: these files never change. Across file systems the
/// blocks and the model are left out, and the peer fetches what it needs.
pub fn link_files(from: &PeerDir, to: &PeerDir) -> Result<()> {
    let _ = fs::hard_link(from.start_model(), to.start_model());
    for name in [start_model::FOLDER, crate::model::base_model::FOLDER] {
        if from.path().join(name).is_dir() {
            let _ = link_folder(&from.path().join(name), &to.path().join(name));
        }
    }
    link_folder(&from.data(), &to.data()).with_context(|| format!("cannot write to {}", to.data().display()))?;
    // The run file of a successor run cannot be read without the vocabulary and the graph.
    if fs::hard_link(from.start_graph(), to.start_graph()).is_err()
        && from.start_graph().exists()
        && !to.start_graph().exists()
    {
        write_whole(&to.start_graph(), &fs::read(from.start_graph())?)?;
    }
    let [from, to] = [from, to].map(|dir| datasets::vocabulary::vocabulary_path(&dir.data()));
    match fs::read(from) {
        Ok(vocabulary) if !to.exists() => write_whole(&to, &vocabulary),
        _ => Ok(()),
    }
}

fn link_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    // Each peer has its own cache of fetched blocks.
    let entries = fs::read_dir(from).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name() != "cache") {
        let target = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => link_folder(&entry.path(), &target)?,
            false => drop(fs::hard_link(entry.path(), target)),
        }
    }
    Ok(())
}
