//! Says who could take an offer's money, and refuses the offer while a single key could.

use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::statements::{Signer, Statement, voters_hash};

use coordinatorless::chain::Authority;

use crate::commands::current::last_state;
use crate::commands::payout::accepted::Accepted;
use crate::commands::payout::keys::{FewestKeys, keys_in_words};
use crate::output::{complain, usage};
use crate::peer_dir::{PeerDir, is_in_use};

const WAY_TO_VALIDATORS: &str =
    "Sponsor a successor with four validators, which `murmur new RUN --continue DIR --set validators=self` begins";

/// The longest wait for a statement that names new validators, in rounds and at least in seconds. It usually takes two rounds.
const WAIT_ROUNDS: u64 = 10;
const WAIT_SECS: u64 = 300;

/// Whether the validators have changed since the last statement.
fn has_former_signers(state: &ChainState) -> bool {
    let named = state.statements.voters().iter().map(|signer| signer.member);
    state.validators().is_some_and(|validators| !validators.ids().eq(named))
}

/// Waits for a while until a statement names the present validators, if the peer runs.
///
/// # Errors
/// The records cannot be read.
pub fn await_signers(dir: &PeerDir) -> Result<()> {
    let (begun, (mut state, config)) = (Instant::now(), last_state(dir)?);
    let limit = WAIT_SECS.max(WAIT_ROUNDS * config.rewards.nominal_round_secs);
    if has_former_signers(&state) && is_in_use(dir.path()) {
        complain("the validators have just changed; waiting about two rounds for the statement that names them");
    }
    while has_former_signers(&state) && is_in_use(dir.path()) && begun.elapsed().as_secs() < limit {
        std::thread::sleep(Duration::from_secs(1));
        state = last_state(dir)?.0;
    }
    Ok(())
}

/// Prints how many keys can take the money of a contract that begins with the statement `latest`.
///
/// # Errors
/// Former validators could take the money, or one key could and the user has not accepted that (exit code 2).
pub fn check(state: &ChainState, accepted: &Accepted, latest: &Statement, trusts_one_key: bool) -> Result<()> {
    let statements = &state.statements;
    if state.has_validators() && (has_former_signers(state) || voters_hash(statements.voters()) != latest.voters) {
        return Err(usage(
            "the contract would begin with a statement that names former validators, and these could take the money. Wait two rounds after a change of validators, and leave --since out or name a round after that change",
        ));
    }
    // Anybody can bring the contract to each later statement, so all their signers can get its money.
    let later = accepted.statements.iter();
    let later = later.filter(|signed| signed.statement.round > latest.round);
    let past = later.map(|signed| &signed.voters[..]);
    let next = statements.open().map(|open| &open.next_voters[..]);
    let current = weakest([statements.voters()].into_iter().chain(next));
    let signers = weakest([current].into_iter().chain(past));

    let keys = keys_in_words(signers, &state.authority);
    let (risk, remedy) = match &state.authority {
        Authority::Friends(_) => (keys, WAY_TO_VALIDATORS),
        _ if FewestKeys::of(signers).late > 1 => {
            eprintln!("keys     {keys}");
            return Ok(());
        }
        Authority::Validators(_) => (
            keys,
            "First name more validators: `murmur invite --owners 3` invites them, and `murmur seat` confirms them",
        ),
    };
    if !trusts_one_key {
        return Err(usage(format!(
            "no offer was made, because {risk}. {remedy}, or accept that risk with --trust-one-key"
        )));
    }
    eprintln!("keys     {risk}");
    Ok(())
}

/// Returns the list of signers of which the fewest keys can take the money.
fn weakest<'a>(lists: impl Iterator<Item = &'a [Signer]>) -> &'a [Signer] {
    let lists = lists.filter(|signers| !signers.is_empty());
    let weakest = lists.min_by_key(|signers| {
        let keys = FewestKeys::of(signers);
        (keys.late, keys.at_once)
    });
    weakest.unwrap_or_default()
}
