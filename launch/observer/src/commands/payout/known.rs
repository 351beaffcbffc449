//! Chooses the contracts of a command: the one that the user names, or those that the peer knows ([`crate::pay`]).
//! `murmur payout announce` adds one to these.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::evm::Address;
use coordinatorless::names::add_own_offer;
use coordinatorless::types::offers::AnnouncedOffer;

use super::accepted::AllSeries;
use super::contract::Contract;
use crate::commands::ledger::state_after;
use crate::ethereum::{Chain, Node, Token};
use crate::output::{complain, count, describe, print_json, usage};
use crate::pay::known_offers;
use crate::peer_dir::{DirArg, PeerDir};

/// The chain and the peer of a command.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// URL of a node of the contract's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL", hide_env_values = true)]
    rpc: String,
    #[command(flatten)]
    pub dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

impl NodeArgs {
    /// Reads a contract's state.
    ///
    /// # Errors
    /// See [`Contract::open`].
    pub fn open(&self, dir: &PeerDir, contract: Address) -> Result<Contract> {
        Contract::open(Arc::new(Node::new(&self.rpc)?), contract, dir.checked_config()?.id())
    }
}

#[derive(Debug, Args)]
pub struct ContractArgs {
    /// Address of the contract [default: each that `murmur status` shows on the node's chain].
    contract: Option<Address>,
    #[command(flatten)]
    pub node: NodeArgs,
}

impl ContractArgs {
    /// Does some work with each contract. A failure with one does not keep it from the others.
    ///
    /// # Errors
    /// The user has named no contract, and the peer knows none on this chain (exit code 2); or the work fails.
    pub fn for_each(&self, dir: &PeerDir, mut work: impl FnMut(Contract) -> Result<()>) -> Result<()> {
        if let Some(contract) = self.contract {
            return work(self.node.open(dir, contract)?);
        }
        let contracts = self.known(dir)?;
        let mut work_with = |address: Address| {
            eprintln!("contract {address}");
            let mut contract = self.node.open(dir, address)?;
            contract.is_named = false;
            work(contract)
        };
        if let [only] = contracts[..] {
            return work_with(only);
        }
        let failed = |address: &Address| Some(format!("{address}: {}", describe(&work_with(*address).err()?)));
        let failures: Vec<String> = contracts.iter().filter_map(failed).collect();
        match failures.is_empty() {
            true => Ok(()),
            false => bail!("{}", failures.join("; ")),
        }
    }

    /// Returns the contracts that the peer knows on the node's chain.
    fn known(&self, dir: &PeerDir) -> Result<Vec<Address>> {
        let offers = known_offers(dir.path());
        let Some(first) = offers.first() else {
            return Err(usage(
                "this peer has heard of no offer. Name the contract's address, or ask a validator or voter to run `murmur payout announce CONTRACT`",
            ));
        };
        let chain = Chain::of(&Node::new(&self.node.rpc)?)?;
        let here = offers.iter().filter(|offer| offer.chain == chain.0);
        let contracts: Vec<Address> = here.map(|offer| offer.contract).collect();
        match contracts.len() {
            0 => Err(usage(format!(
                "the node is on the chain {chain}, where this peer knows no offer. Give --rpc a node of the chain {}, or name the contract's address",
                Chain(first.chain)
            ))),
            several @ 2.. if self.node.json => Err(usage(format!(
                "--json describes one contract, and this peer knows {}; name one of those that `murmur status` shows",
                count(several as u64, "contract")
            ))),
            _ => Ok(contracts),
        }
    }
}

#[derive(Debug, Args)]
pub struct AnnounceArgs {
    /// Address of the contract.
    contract: Address,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn announce(args: &AnnounceArgs) -> Result<()> {
    let dir = args.node.dir.find()?;
    let all = AllSeries::read(&dir)?;
    let contract = args.node.open(&dir, args.contract)?;
    if all.series_of(&contract.last).is_none() {
        return Err(usage(format!(
            "nothing was announced, because this peer's records lack the contract's statement; `murmur payout check {}` tells more",
            args.contract
        )));
    }
    let is_public = remember(&dir, &contract)?;
    match args.node.json {
        true => print_json(&serde_json::json!({"contract": args.contract, "announced": is_public})),
        false => Ok(()),
    }
}

/// Adds a contract to the offers of the peer's user. Says and returns whether the peer may announce it.
///
/// # Errors
/// The node does not answer, or the disk fails.
pub fn remember(dir: &PeerDir, contract: &Contract) -> Result<bool> {
    let token = Token::read(contract.node(), contract.token()?)?;
    let offer = AnnouncedOffer {
        chain: Chain::of(contract.node())?.0,
        contract: contract.address,
        token: token.address,
        symbol: token.symbol,
        decimals: token.decimals,
        price: contract.price()?,
        since: contract.last.round.0,
        points: contract.points(),
        amount: contract.unearned()?,
    };
    add_own_offer(dir.path(), offer).with_context(|| format!("cannot write to {}", dir.path().display()))?;
    let (config, me) = (dir.agreed_config()?.settings, dir.key()?.id());
    // Only a founder has a run without records.
    let is_public = state_after(dir, None).map_or(true, |state| state.view(&config).may_propose(&me));
    complain(&match is_public {
        true => "this peer announces the offer to the members while it runs, so they need no address".to_owned(),
        false => format!(
            "members hear of offers only from validators and voters, and this peer is none. Ask one of them to run: murmur payout announce {}",
            contract.address
        ),
    });
    Ok(is_public)
}
