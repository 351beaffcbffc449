//! The interfaces (ABI) of the contracts in `launch/contracts/src`, and of tokens.

use alloy_primitives::U256;
use alloy_sol_types::sol;
use coordinatorless::chain::statements;
use coordinatorless::types::Round;

use super::hexadecimal::hex;

sol! {
    struct Voter {
        address signer;
        uint96 weight;
    }

    struct Statement {
        uint64 round;
        bytes32 root;
        uint256 points;
        bytes32 convicts;
        bytes32 voters;
    }

    #[derive(PartialEq)]
    struct Terms {
        bytes32 run;
        address token;
        uint256 price;
        address sponsor;
    }

    struct Settled {
        bytes32 member;
        uint256 points;
    }

    // Payout.sol. Stake.sol inherits these.
    function PATIENCE() returns (uint256);
    function run() returns (bytes32);
    function token() returns (address);
    function price() returns (uint256);
    function sponsor() returns (address);
    function last() returns (Statement);
    function lastTime() returns (uint256);
    function settled(bytes32 member) returns (uint256);
    function settledPrice() returns (uint256);
    function part() returns (Statement);
    function advance(bytes32 member) returns (uint256);
    function advances() returns (uint256);
    function unearned() returns (uint256);
    function state(Statement next, Voter[] voters, bytes signatures);
    function statePart(Statement next, Voter[] voters, bytes signatures);
    function claim(bytes32 member, address account, uint256 points, bytes32[] proof);
    function claimPart(bytes32 member, address account, uint256 points, bytes32[] proof);
    function refund();

    // Stake.sol
    function memberOf(address operator) returns (bytes32);
    function slashed(address operator, uint64 round) returns (bool);
    function slash(address operator, uint64 round, bytes32[] proof);

    // Offers.sol
    event Offered(bytes32 indexed run, address indexed payout, string ticket);
    function offer(Terms terms, Statement latest, Settled[] unpaid, uint256 amount, string ticket);
    function ticketOf(address payout) returns (string);

    // ERC-20
    function symbol() returns (string);
    function decimals() returns (uint8);
    function balanceOf(address owner) returns (uint256);
    function allowance(address owner, address spender) returns (uint256);
    function approve(address spender, uint256 amount);

    /// The errors of all these contracts.
    interface Known {
        error NotNewer(uint64 last, uint64 found);
        error OtherVoters(bytes32 expected, bytes32 found);
        error WrongLength(uint256 expected, uint256 found);
        error WrongSigner(address expected, address found);
        error TooLittleWeight(uint256 expected, uint256 found);
        error NotCovered(uint256 expected, uint256 found);
        error WrongRoot(bytes32 expected, bytes32 found);
        error AlreadySettled(uint256 settled, uint256 found);
        error MoreThanStated(uint256 expected, uint256 found);
        error TooEarly(uint256 expected, uint256 found);
        error PartOpen(uint64 round);
        error NoPart();
        error Covered();
        error NothingDue();
        error HeldBack(uint256 due);
        error NotAscending(address before, address found);
        error NotEigenLayer(address expected, address found);
        error OtherMember(bytes32 expected, bytes32 found);
        error NotConvicted(bytes32 expected, bytes32 found);
        error AlreadySlashed();
        error ERC20InsufficientBalance(address sender, uint256 balance, uint256 needed);
        error ERC20InsufficientAllowance(address spender, uint256 allowance, uint256 needed);
        error ERC20InvalidReceiver(address receiver);
    }
}

impl From<&statements::Statement> for Statement {
    fn from(statement: &statements::Statement) -> Self {
        Self {
            round: statement.round.0,
            root: statement.root.into(),
            points: U256::from(statement.points),
            convicts: statement.convicts.into(),
            voters: statement.voters.into(),
        }
    }
}

/// Points with more than 128 bits become the largest `u128`, which no true statement has.
impl From<Statement> for statements::Statement {
    fn from(statement: Statement) -> Self {
        Self {
            round: Round(statement.round),
            root: statement.root.0,
            points: statement.points.saturating_to(),
            convicts: statement.convicts.0,
            voters: statement.voters.0,
        }
    }
}

/// Returns the name and the values of a contract's error, or an empty text if the error is not [`Known`].
pub(super) fn reason(data: &[u8]) -> String {
    let Some((selector, values)) = data.split_first_chunk::<4>() else {
        return String::new();
    };
    let Some(signature) = Known::KnownErrors::signature_by_selector(*selector) else {
        return String::new();
    };
    // Values with more than 128 bits are hashes or addresses.
    let shown =
        |word: &[u8; 32]| u128::try_from(U256::from_be_bytes(*word)).map_or_else(|_| hex(word), |n| n.to_string());
    let values: Vec<String> = values.as_chunks::<32>().0.iter().map(shown).collect();
    format!(" ({signature}: {})", values.join(", "))
}

#[cfg(test)]
mod tests {
    use alloy_sol_types::SolError;

    use super::*;

    #[test]
    fn every_error_of_the_contracts_is_known() {
        let sources = [
            include_str!("../../../contracts/src/Payout.sol"),
            include_str!("../../../contracts/src/Stake.sol"),
            include_str!("../../../contracts/src/Offers.sol"),
        ];
        let lines = sources.iter().flat_map(|source| source.lines());
        let errors: Vec<&str> = lines.filter_map(|line| line.trim().strip_prefix("error ")).collect();
        assert!(!errors.is_empty());
        for error in errors {
            let (name, values) = error.trim_end_matches(");").split_once('(').unwrap();
            let types: Vec<&str> = values.split(", ").flat_map(|value| value.split(' ').next()).collect();
            let signature = format!("{name}({})", types.join(","));
            assert!(Known::KnownErrors::SIGNATURES.contains(&&*signature), "{signature}");
        }
    }

    #[test]
    fn an_error_is_shown_with_its_values() {
        let error = Known::NotNewer { last: 7, found: 5 }.abi_encode();
        assert_eq!(reason(&error), " (NotNewer(uint64,uint64): 7, 5)");
        assert_eq!(reason(&error[1..]), "");
    }
}
