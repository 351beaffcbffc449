//! The folder `outbox` of a peer's directory, through which `murmur propose` and `murmur vote` reach the peer. Its
//! files stay after they were sent, so that a restarted peer sends them again, and never votes both ways.
//!
//! | file | content |
//! |---|---|
//! | `ID.amendment` | a signed amendment |
//! | `ID.SIGNER.ballot` | a signed ballot |
//! | `ID.ROOT.ROUND.model` | nothing: the peer has promised to hold this model until this round |
//! | `ID.yes` | nothing: the user wants a yes, which the peer signs once it is ready for the change |
//! | `lock` | nothing: a process locks it while it signs a ballot |

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use coordinatorless::chain::amendments::{Amendment, Ballot};
use coordinatorless::released::entries::steering_message;
use coordinatorless::types::{Hash, PeerId, Round, RunId};
use coordinatorless::wire::{Body, Keys, Scheme, Signed};

use crate::peer_dir::write_whole;

/// Files of this age are deleted unless their amendment is open.
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

pub struct Outbox(PathBuf);

impl Outbox {
    pub fn of(dir: &Path) -> Self {
        Self(dir.join("outbox"))
    }

    /// # Errors
    /// The disk fails.
    pub fn propose(&self, id: Hash, message: &Signed) -> Result<()> {
        self.write(&format!("{id}.amendment"), &message.to_frame())
    }

    /// Lets a new amendment expire after those that its author has sent from here, withdrawals included. Peers keep one
    /// amendment for each author: the one that expires last.
    pub fn supersede_own(&self, new: &mut Amendment) {
        let sent = self.messages(&[], &[]);
        let sent = sent.iter().filter_map(Amendment::of);
        let own = sent.filter(|one| (one.author, one.after) == (new.author, new.after));
        new.expires = own.map(|one| one.expires.next()).fold(new.expires, Round::max);
    }

    /// Removes an amendment that the peer has not taken.
    pub fn withdraw(&self, id: Hash) {
        let _absent = fs::remove_file(self.0.join(format!("{id}.amendment")));
    }

    /// Asks the peer to vote yes.
    ///
    /// # Errors
    /// The disk fails.
    pub fn wish(&self, id: Hash) -> Result<()> {
        self.write(&format!("{id}.yes"), &[])
    }

    pub fn has_wish(&self, id: Hash) -> bool {
        self.0.join(format!("{id}.yes")).exists()
    }

    /// Notes that this peer must hold a model for as long as a record may restore it. A yes stays valid even after
    /// the amendment was replaced, and a run cannot recover from restoring a model that nobody has.
    ///
    /// # Errors
    /// The disk fails.
    pub fn promise(&self, id: Hash, model_root: Hash, expires: Round) -> Result<()> {
        self.write(&format!("{id}.{model_root}.{expires}.model"), &[])
    }

    /// Returns the roots of the models that this peer must still hold after this round.
    pub fn promised(&self, round: Round) -> Vec<Hash> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let root = |file: fs::DirEntry| match file.file_name().to_str()?.split('.').collect::<Vec<_>>()[..] {
            [_, root, expires, "model"] if expires.parse::<u64>().ok()? >= round.0 => Hash::from_hex(root),
            _ => None,
        };
        files.filter_map(root).collect()
    }

    /// Signs a ballot, unless these keys have voted on the amendment here. Returns whether their ballot says yes.
    ///
    /// # Errors
    /// The disk fails.
    pub fn cast(&self, run: RunId, ballot: Ballot, keys: &Keys) -> Result<bool> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot create {}", self.0.display()))?;
        // The peer and its user may vote at the same moment. On NFS, the lock of a folder would hold on one machine only.
        let path = self.0.join("lock");
        let turn = fs::File::create(&path).and_then(|file| file.lock().map(|()| file));
        let _turn = turn.with_context(|| format!("cannot lock {}", path.display()))?;
        if let Some(yes) = self.vote(ballot.amendment, keys.id()) {
            self.sign_again(keys)?;
            return Ok(yes);
        }
        let name = format!("{}.{}.ballot", ballot.amendment, keys.id());
        // A second ballot could contradict the first, which other members may hold.
        let file = self.0.join(&name);
        anyhow::ensure!(
            !file.exists(),
            "this key has voted, but its ballot {} is damaged; delete the file, and vote as before",
            file.display()
        );
        self.write(&name, &ballot.sign(run, keys).to_frame())?;
        Ok(ballot.yes)
    }

    /// Returns whether the ballot of `signer` says yes, if there is one.
    pub fn vote(&self, id: Hash, signer: PeerId) -> Option<bool> {
        let file = self.0.join(format!("{id}.{signer}.ballot"));
        match read(&file)
            .map(|message| message.body)
            .or_else(|| Some(read_released(&file)?.1))?
        {
            Body::Ballot(cast) => Some(cast.ballot.yes),
            _ => None,
        }
    }

    /// Signs the amendments and ballots again that these keys have signed with a release, so that other peers take them.
    ///
    /// # Errors
    /// The disk fails.
    pub fn sign_again(&self, keys: &Keys) -> Result<()> {
        for file in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            if let Some((_, body)) = read_released(&file.path()).filter(|(signer, _)| *signer == keys.id()) {
                write_whole(&file.path(), &keys.sign(&body).to_frame())?;
            }
        }
        Ok(())
    }

    /// Returns the amendments that have not passed, and then the ballots on `open` ones. Deletes old files.
    pub fn messages(&self, open: &[Hash], passed: &[Hash]) -> Vec<Signed> {
        let (mut amendments, mut ballots) = (Vec::new(), Vec::new());
        for file in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let name = file.file_name().into_string().unwrap_or_default();
            let Some(id) = name.split('.').next().and_then(Hash::from_hex) else {
                continue;
            };
            let age = file.metadata().and_then(|meta| meta.modified()).map(|at| at.elapsed());
            if !open.contains(&id) && !name.ends_with(".model") && matches!(age, Ok(Ok(age)) if age > MAX_AGE) {
                let _next_time = fs::remove_file(file.path());
            } else if name.ends_with(".amendment") && !passed.contains(&id) {
                amendments.extend(read(&file.path()));
            } else if name.ends_with(".ballot") && open.contains(&id) {
                ballots.extend(read(&file.path()));
            }
        }
        [amendments, ballots].concat()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot create {}", self.0.display()))?;
        write_whole(&self.0.join(name), bytes)
    }
}

fn read_released(file: &Path) -> Option<(PeerId, Body)> {
    steering_message(&fs::read(file).ok()?)
}

fn read(file: &Path) -> Option<Signed> {
    Signed::from_frame(&fs::read(file).ok()?, Scheme::Ed25519).ok()
}
