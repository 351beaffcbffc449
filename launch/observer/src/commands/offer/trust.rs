//! Says who could take an offer's money, and refuses the offer while a single key could.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::statements::{Signer, Statement, voters_hash};

use coordinatorless::chain::Authority;

use crate::commands::payout::accepted::Accepted;
use crate::commands::payout::keys::{FewestKeys, keys_in_words};
use crate::output::usage;

const WAY_TO_VALIDATORS: &str =
    "Sponsor a successor with four validators, which `murmur new RUN --continue DIR --set validators=self` begins";

/// Prints how many keys can take the money of a contract that begins with the statement `latest`.
///
/// # Errors
/// Former validators could take the money, or one key could and the user has not accepted that (exit code 2).
pub fn check(state: &ChainState, accepted: &Accepted, latest: &Statement, trusts_one_key: bool) -> Result<()> {
    let statements = &state.statements;
    if let Some(validators) = state.validators() {
        let named = statements.voters().iter().map(|signer| signer.member);
        if !validators.ids().eq(named) || voters_hash(statements.voters()) != latest.voters {
            return Err(usage(
                "the contract would begin with a statement that names former validators, and these could take the money. Wait two rounds after a change of validators, and leave --since out or name a round after that change",
            ));
        }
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
            "First name more validators with `murmur propose --set validators=ID,ID,ID,ID`",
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
