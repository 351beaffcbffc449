//! `murmur join --validator`: checks this machine, and asks its owner to accept a validator's duties.

use anyhow::{Result, bail};
use clap::Args;
use coordinatorless::store::Store;
use observer::output::{Progress, usage};
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::stored_state::newest_state;
use observer::validators::unfit_option;

use crate::commands::doctor::check_validator;
use crate::peer::attendance::confirm;

const DUTIES: &str = "\
- It stays online until the run has ended, or until the others have replaced it. The run waits while a third of its validators are away.
- It fetches every member's update in every round, audits them, and keeps all records. It earns points for the audits.
- Its key signs the points for which sponsors pay. Keep the file `key` secret, and keep a copy of it.
- Its owner votes on amendments.";

#[derive(Debug, Args)]
pub struct DutyArgs {
    /// Join to become a validator: check this machine, ask you to accept the duties, and then consent when the run's validators name this peer.
    #[arg(long, requires = "ticket", conflicts_with_all = ["meet", "new_key"])]
    validator: bool,
    /// Accept a validator's duties without the question, as a script must.
    #[arg(long, requires = "validator")]
    accept_duties: bool,
}

impl DutyArgs {
    /// Notes the owner's consent in `local`, if the command asks for a seat. The same command asks only once.
    ///
    /// # Errors
    /// This peer cannot be a validator, or nobody can be asked (exit code 2). Or the owner declines.
    pub fn accept(&self, ticket: Option<&str>, dir: &PeerDir, local: &mut OwnSettings) -> Result<()> {
        let Some(ticket) = ticket.filter(|_| self.validator) else {
            return Ok(());
        };
        if let Some(option) = unfit_option(local) {
            return Err(usage(format!(
                "{option}: the run needs a validator's votes and audits at all times. Leave this option out, or join without --validator"
            )));
        }
        if local.accepts_duties || is_validator(dir) {
            return Ok(());
        }
        let (config, progress) = (check_validator(ticket, local)?, Progress::new(false));
        progress.line(&format!(
            "A validator of the run {} has these duties:\n{DUTIES}",
            config.name
        ));
        if !self.accept_duties && !confirm("Accept these duties?", "to accept the duties, add --accept-duties")? {
            bail!("this peer has not joined. To train without these duties, ask for the run's public ticket");
        }
        local.accepts_duties = true;
        progress.line(&format!(
            "This peer will consent when the run names it as a validator. Its inviter may ask you for its id, which is {}.",
            dir.create().and_then(|()| dir.key())?.id().short()
        ));
        Ok(())
    }
}

fn is_validator(dir: &PeerDir) -> bool {
    let chain = Store::open_read_only(dir.path()).ok();
    let chain = chain.and_then(|store| newest_state(&store).ok()?);
    chain.is_some_and(|chain| dir.key().is_ok_and(|keys| chain.is_validator(&keys.id())))
}
