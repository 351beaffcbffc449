//! `murmur payout refund`: returns a contract's unearned money to its sponsor.

use alloy_sol_types::SolCall;
use anyhow::{Result, bail, ensure};
use chrono::DateTime;
use clap::Args;
use coordinatorless::chain::statements::Statement;
use coordinatorless::evm::Address;

use super::accepted::AllSeries;
use super::contract::Contract;
use super::known::ContractArgs;
use super::sending::{Call, SendArgs, announce, report};
use super::state::Update;
use crate::commands::current::{doubt, last_state};
use crate::ethereum::abi::{refundCall, sponsorCall};
use crate::peer_dir::PeerDir;

#[derive(Debug, Args)]
pub struct RefundArgs {
    #[command(flatten)]
    contract: ContractArgs,
    /// Also take back the money for points that the contract has not heard of, or that this peer may not know. It needs the contract's address.
    #[arg(long, requires = "contract")]
    leave_unpaid: bool,
    #[command(flatten)]
    send: SendArgs,
}

/// Writes a chain's time, rounded up to a minute.
pub fn date(secs: u128) -> String {
    let secs = secs
        .checked_next_multiple_of(60)
        .and_then(|secs| i64::try_from(secs).ok());
    match secs.and_then(|secs| DateTime::from_timestamp(secs, 0)) {
        Some(time) => time.format("%Y-%m-%d %H:%M UTC").to_string(),
        None => "a date in the far future".to_owned(),
    }
}

pub fn run(args: &RefundArgs) -> Result<()> {
    let dir = args.contract.node.dir.find()?;
    let records = (!args.leave_unpaid).then(|| Records::read(&dir)).transpose()?;
    args.contract
        .for_each(&dir, |contract| refund(args, &dir, records.as_ref(), &contract))
}

/// The members' points, as a peer's records have them.
struct Records {
    /// Why there may be later points.
    doubt: Option<String>,
    all: AllSeries,
    /// All points so far, final or not, while the run may still sign further ones.
    earned: Option<u128>,
}

impl Records {
    fn read(dir: &PeerDir) -> Result<Self> {
        let (doubt, (state, config)) = (doubt(dir)?, last_state(dir)?);
        let of_branch =
            "members with at most half of the votes went on alone here, and the others may have gone on elsewhere";
        let points = state
            .ledger
            .accounts()
            .map(|one| one.final_points().saturating_add(one.provisional_points()));
        Ok(Self {
            earned: (!state.has_ended_for_good(&config)).then(|| points.fold(0, u128::saturating_add)),
            doubt: state.authority.contested().map(|_| of_branch.to_owned()).or(doubt),
            all: AllSeries::read(dir)?,
        })
    }

    /// Returns all points that members have earned, and why a contract with this last statement may not know them, with the remedy.
    /// A contract with a false statement gets `None`.
    fn owed_by(&self, last: &Statement) -> Option<(u128, &'static str)> {
        self.all.series_of(last)?;
        let signed = || Some(self.all.statements().last()?.statement.points);
        let why = if !self.all.is_followed_from(last) {
            "it cannot learn of, as its signers were away. Pay them by a new offer, as `murmur payout check` explains; then"
        } else if self.earned.is_some() {
            "are not signed yet. End the run with `murmur propose --end`, and pay them; or"
        } else {
            "it cannot take yet. Pay them with `murmur payout claim --all`, which says what is missing; or"
        };
        Some((self.earned.or_else(signed)?, why))
    }
}

/// Refuses while the points in `records` would give members some of the money, or while there may be later ones.
fn refund(args: &RefundArgs, dir: &PeerDir, records: Option<&Records>, contract: &Contract) -> Result<()> {
    let (funds, left, json) = (contract.funds()?, contract.unearned()?, args.contract.node.json);
    let sponsor = Address(contract.node().ask(contract.address, &sponsorCall {})?.into());
    if !contract.is_named && args.send.key()?.is_some_and(|key| key.address() != sponsor) {
        eprintln!(
            "This contract returns its money to {sponsor}, and not to your account. To refund it all the same, name its address."
        );
        return report(&[], &[], json);
    }
    let amount = funds.token.amount(left);
    if left == 0 {
        eprintln!(
            "The contract {} has no unearned money, so there is nothing to return.",
            contract.address
        );
        return report(&[], &[], json);
    }
    let statements = records.map(|records| records.all.statements()).unwrap_or_default();
    let newest = Update::plan(contract, &funds, &statements)?.newest();
    let stated = newest.map_or(0, |signed| funds.cost(signed.statement.points));
    let owed = stated.saturating_sub(funds.cost(contract.points())).min(left);
    if owed > 0 {
        bail!(
            "nothing was returned, because members have earned {} of the contract's {amount}, and it has not heard of that. Pay them with `murmur payout claim --all`, after which the rest waits four weeks; or add --leave-unpaid",
            funds.token.amount(owed)
        );
    }
    let due = contract.refund_time()?;
    if contract.node().time()? < due {
        bail!(
            "nothing was returned, because the contract keeps its {amount} for four weeks after its last statement. Repeat this command from {} on",
            date(due)
        );
    }
    if let Some(doubt) = records.and_then(|records| records.doubt.as_ref()) {
        bail!(
            "nothing was returned, because members may have earned some of the contract's {amount}; {doubt}. If the other peers are gone for good, add {} --leave-unpaid",
            contract.address
        );
    }
    if let Some((points, why)) = records.and_then(|records| records.owed_by(&contract.last)) {
        let unpaid = funds.cost(points).saturating_sub(funds.cost(contract.points()));
        ensure!(
            unpaid == 0,
            "nothing was returned, because members have earned {} of the contract's {amount} with points that {why} add {} --leave-unpaid",
            funds.token.amount(unpaid.min(left)),
            contract.address
        );
    }
    let calls = [Call {
        what: format!("Return {amount} to the sponsor {sponsor}"),
        to: contract.address,
        data: refundCall {}.abi_encode(),
    }];
    announce(contract.node(), Some(&funds.token), &amount, &calls, None)?;
    args.send.finish(contract, dir, &calls, calls.len(), json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_never_too_early() {
        assert_eq!(date(86_400), "1970-01-02 00:00 UTC");
        assert_eq!(date(86_401), "1970-01-02 00:01 UTC");
        assert_eq!(date(u128::MAX), "a date in the far future");
    }
}
