//! Makes the note of a record ([`Note`]), and converts between the chain's statements and the journal's.

use crate::chain::money::ledger::Ledger;
use crate::chain::money::statements::handover;
use crate::chain::money::statements::{
    FinalPoints, OpenStatement, Signer, Statement, convicts, convicts_tree, final_points,
};
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::evm::EvmSignature;
use crate::journal::{self, Convict, Leaf, Leaves, Model, Note, Opened, Series, Signature};
use crate::types::{PeerId, Record, Round};

/// Notes name the model of every fourth snapshot. Peers keep no others for long.
const NOTED_SNAPSHOTS: u64 = 4;

/// Returns the note of a record, or `None` if there is nothing to note.
pub(in crate::chain) fn note(
    config: &RunConfig,
    before: &ChainState,
    record: &Record,
    after: &ChainState,
) -> Option<Note> {
    let (round, agreed) = (record.slot.round, &after.statements);
    let is_settled = agreed.accepted() == round;
    let accepts = is_settled && (agreed.open().is_none() || agreed.is_handing_over());
    let open_now = |open: &OpenStatement| opened(config, &open.statement, agreed.voters(), &after.ledger);
    let new = agreed.open().filter(|open| open.statement.round == round);
    let signatures = record.signatures();
    let spacing = config.storage.snapshot_rounds.saturating_mul(NOTED_SNAPSHOTS);
    let model = round.previous().0.is_multiple_of(spacing).then(|| {
        let counted = record.work().map(|one| one.commit.tokens).sum();
        Model {
            root: record.model_root,
            tokens: after.batches.tokens().saturating_sub(counted),
        }
    });
    let note = Note {
        round,
        first_voters: (round == Round(1)).then(|| signers(before.statements.voters())),
        signatures: signatures.map(signature).collect(),
        accepts,
        series: (is_settled && !accepts).then(|| series(agreed.voters(), &after.ledger)),
        opened: new.map(open_now),
        model,
    };
    let empty = Note {
        round,
        ..Note::default()
    };
    (note != empty).then_some(note)
}

/// Returns a new statement with its leaves. `ledger` has the statement's points. It may have more convicts, because a
/// hand-over leaves recent ones out.
pub(crate) fn opened(config: &RunConfig, statement: &Statement, voters: &[Signer], ledger: &Ledger) -> Opened {
    let mut stated = convicts(ledger);
    if convicts_tree(stated.iter().copied()).root() != statement.convicts {
        stated = convicts(&handover::stated_ledger(config, ledger, statement.round));
    }
    Opened {
        statement: journal::Statement {
            round: statement.round,
            root: statement.root,
            points: statement.points,
            convicts: statement.convicts,
            voters: statement.voters,
        },
        voters: signers(voters),
        leaves: Leaves {
            points: point_leaves(ledger),
            convicts: stated
                .into_iter()
                .map(|(member, round)| Convict { member, round })
                .collect(),
        },
    }
}

pub(crate) fn series(voters: &[Signer], ledger: &Ledger) -> Series {
    Series {
        voters: signers(voters),
        points: point_leaves(ledger),
    }
}

pub(crate) fn signature((member, signature): (PeerId, EvmSignature)) -> Signature {
    Signature {
        member,
        bytes: signature.0,
    }
}

pub(crate) fn signers(voters: &[Signer]) -> Vec<journal::Signer> {
    let signer = |voter: &Signer| journal::Signer {
        member: voter.member,
        address: voter.address,
        weight: voter.weight,
    };
    voters.iter().map(signer).collect()
}

fn point_leaves(ledger: &Ledger) -> Vec<Leaf> {
    let leaf = |one: FinalPoints| Leaf {
        member: one.member,
        account: one.account,
        points: one.points,
    };
    final_points(ledger).into_iter().map(leaf).collect()
}

impl From<journal::Statement> for Statement {
    fn from(noted: journal::Statement) -> Self {
        Self {
            round: noted.round,
            root: noted.root,
            points: noted.points,
            convicts: noted.convicts,
            voters: noted.voters,
        }
    }
}

impl From<journal::Signer> for Signer {
    fn from(noted: journal::Signer) -> Self {
        Self {
            member: noted.member,
            address: noted.address,
            weight: noted.weight,
        }
    }
}

impl From<Leaf> for FinalPoints {
    fn from(leaf: Leaf) -> Self {
        Self {
            member: leaf.member,
            account: leaf.account,
            points: leaf.points,
        }
    }
}
