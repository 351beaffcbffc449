// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {MerkleProof} from "@openzeppelin/contracts/utils/cryptography/MerkleProof.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";

/// A peer that may sign a run's next statement.
struct Voter {
    /// Address of the peer's secp256k1 key.
    address signer;
    uint96 weight;
}

/// The state of a run's ledger after one round, signed by the run's voters. It names no blockchain and no contract, so
/// it is valid for all sponsors.
struct Statement {
    uint64 round;
    /// Root of an OpenZeppelin StandardMerkleTree of `(bytes32 member, address account, uint256 points)`: all final
    /// points of each member since the run began, and the account that receives the money for them.
    bytes32 root;
    /// Sum of all members' points.
    uint256 points;
    /// Root of a StandardMerkleTree of `(bytes32 member, uint64 round)`: the members convicted of a lie, and the round
    /// in which they lied. Zero if there are none.
    bytes32 convicts;
    /// Hash of the voters that sign the next statement: `keccak256(abi.encode(Voter[]))`.
    bytes32 voters;
}

/// What a sponsor offers.
struct Terms {
    /// Id of the run whose members are paid.
    bytes32 run;
    IERC20 token;
    /// Price of 10^12 points, in the token's smallest unit.
    uint256 price;
    /// Receives the unearned money after the run has ended.
    address sponsor;
}

/// Points of a member for which the sponsor does not pay.
struct Settled {
    bytes32 member;
    uint256 points;
}

/// @title A sponsor's money for the members of one run
/// @notice Pays members for their points at a fixed price. The run's voters sign how many points each member has.
/// Anybody can add money by a plain transfer, bring a statement, and claim for any member. The contract has no owner.
/// @dev Voters with more than two thirds of the weight can take all money that lies here: see README.md.
contract Payout is ReentrancyGuardTransient {
    using SafeERC20 for IERC20;

    /// @notice Seconds without a new statement after which more than half of the weight can sign one. Until then it
    /// takes more than two thirds. After four times as long, the unearned money goes back to the sponsor.
    uint256 public constant PATIENCE = 7 days;

    /// @notice Id of the run whose members are paid.
    bytes32 public immutable run;
    /// @notice The token in which members are paid.
    IERC20 public immutable token;
    /// @notice Price of 10^12 points, in the token's smallest unit.
    uint256 public immutable price;
    /// @notice Receives the unearned money after the run has ended.
    address public immutable sponsor;

    /// @notice The last accepted statement.
    Statement public last;
    /// @notice Unix time at which the last statement was accepted, in seconds.
    uint256 public lastTime;
    /// @notice Points of each member that were paid here, or for which the sponsor does not pay.
    mapping(bytes32 member => uint256 points) public settled;
    /// @notice Price of all points in `settled`, in the token's smallest unit.
    uint256 public settledPrice;
    /// @notice A statement that the money covers only in part. It is open while it is newer than `last`.
    Statement public part;
    /// @notice Money that a member has received by `claimPart` for points that are not settled. `claim` deducts it.
    mapping(bytes32 member => uint256 amount) public advance;
    /// @notice Sum of all advances.
    uint256 public advances;

    /// @notice The statement is not of a later round than the last one.
    error NotNewer(uint64 last, uint64 found);
    /// @notice The last statement named other voters or other weights.
    error OtherVoters(bytes32 expected, bytes32 found);
    /// @notice The signatures are not 65 bytes for each voter.
    error WrongLength(uint256 expected, uint256 found);
    /// @notice A signature is not by the voter at its position, or not for this statement.
    error WrongSigner(address expected, address found);
    /// @notice The voters that signed have too little weight.
    error TooLittleWeight(uint256 expected, uint256 found);
    /// @notice All points in the statement cost more than this contract can cover: its money and the price of the
    /// points that are already settled.
    error NotCovered(uint256 expected, uint256 found);
    /// @notice The last statement does not have this account and these points for this member.
    error WrongRoot(bytes32 expected, bytes32 found);
    /// @notice All points of the member are already settled: paid here, or excluded by the sponsor.
    error AlreadySettled(uint256 settled, uint256 found);
    /// @notice With these points, all settled points would cost more than the sum of points in the last statement.
    error MoreThanStated(uint256 expected, uint256 found);
    /// @notice The last statement is too recent for a refund: the run may still be alive.
    error TooEarly(uint256 expected, uint256 found);
    /// @notice The statement of this round is being paid in part. Only it or a later one can follow, fully covered.
    error PartOpen(uint64 round);
    /// @notice No statement is being paid in part.
    error NoPart();
    /// @notice The money covers the whole statement, or the statement adds nothing to pay: call `state`.
    error Covered();
    /// @notice The member has received its whole share.
    error NothingDue();
    /// @notice The member's share waits until those with an advance for the last statement have called `claim`.
    error HeldBack(uint256 due);

    /// @param terms What the sponsor offers.
    /// @param latest The run's latest statement. If there is none yet, all fields but `voters` are zero.
    /// @param unpaid Points in the latest statement for which the sponsor does not pay. Each entry has at least one
    /// point.
    constructor(Terms memory terms, Statement memory latest, Settled[] memory unpaid) {
        (run, token, price, sponsor) = (terms.run, terms.token, terms.price, terms.sponsor);
        (last, lastTime) = (latest, block.timestamp);
        for (uint256 i = 0; i < unpaid.length; i++) {
            settle(unpaid[i].member, unpaid[i].points);
        }
    }

    /// @notice Accepts a new statement. Anybody can bring it.
    /// @param next The statement.
    /// @param voters The voters that the last statement named.
    /// @param signatures 65 bytes for each voter, in the same order: r, s and v of its signature for
    /// `keccak256(abi.encode("murmur/v1/statement", run, next))`, or zeros if it did not sign.
    function state(Statement calldata next, Voter[] calldata voters, bytes calldata signatures) external nonReentrant {
        verify(next, voters, signatures);
        // An earlier statement would promise money that has already left as advances.
        if (next.round < part.round) revert PartOpen(part.round);
        uint256 money = covered();
        if (cost(next.points) > money) revert NotCovered(cost(next.points), money);

        (last, lastTime) = (next, block.timestamp);
    }

    /// @notice Accepts a statement that the money does not cover. Members share the money that `last` leaves, in
    /// proportion to their points since `last`. Money that is added later raises the shares, until `state` accepts the
    /// statement. Anybody can bring it, with the arguments of `state`.
    function statePart(Statement calldata next, Voter[] calldata voters, bytes calldata signatures)
        external
        nonReentrant
    {
        verify(next, voters, signatures);
        if (part.round > last.round) revert PartOpen(part.round);
        if (cost(next.points) <= Math.max(covered(), cost(last.points))) revert Covered();
        part = next;
    }

    /// @notice Pays a member for all its points that are not settled. Anybody can call this for any member.
    /// @param member The member's id in the run.
    /// @param account The member's account in the last statement. It receives the money.
    /// @param points The member's points in the last statement.
    /// @param proof The Merkle proof that the last statement contains these three values.
    function claim(bytes32 member, address account, uint256 points, bytes32[] calldata proof) external nonReentrant {
        prove(last.root, member, account, points, proof);
        uint256 amount = settle(member, points);
        uint256 paid = Math.min(amount, advance[member]);
        if (paid > 0) (advance[member], advances) = (advance[member] - paid, advances - paid);
        token.safeTransfer(account, amount - paid);
    }

    /// @notice Pays a member its share of the open statement `part`. Anybody can call this for any member, with the
    /// arguments of `claim` for that statement. The share is complete only after `claim` for the last statement.
    function claimPart(bytes32 member, address account, uint256 points, bytes32[] calldata proof)
        external
        nonReentrant
    {
        if (part.round <= last.round) revert NoPart();
        prove(part.root, member, account, points, proof);
        uint256 asked = cost(part.points) - cost(last.points);
        uint256 spare = Math.min(asked, Math.saturatingSub(covered(), cost(last.points)));
        uint256 share = Math.mulDiv(Math.saturatingSub(cost(points), cost(settled[member])), spare, asked);
        if (share <= advance[member]) revert NothingDue();
        // All advances together stay within `spare`, so the money for the last statement is never touched.
        uint256 amount = Math.min(share - advance[member], Math.saturatingSub(spare, advances));
        if (amount == 0) revert HeldBack(share - advance[member]);
        (advance[member], advances) = (advance[member] + amount, advances + amount);
        token.safeTransfer(account, amount);
    }

    /// @notice Returns the unearned money to the sponsor if there was no statement for four times `PATIENCE`. Members
    /// can still claim what they have earned.
    function refund() external nonReentrant {
        uint256 time = lastTime + 4 * PATIENCE;
        if (block.timestamp < time) revert TooEarly(time, block.timestamp);
        token.safeTransfer(sponsor, unearned());
    }

    /// @notice Returns the money that is left for points that members have yet to earn.
    function unearned() public view returns (uint256) {
        uint256 stated = part.round > last.round ? part.points : last.points;
        uint256 owed = Math.saturatingSub(cost(stated), settledPrice + advances);
        return Math.saturatingSub(token.balanceOf(address(this)), owed);
    }

    /// Returns the highest price of all points that this contract can pay: its money, and what counts as paid.
    function covered() private view returns (uint256) {
        return token.balanceOf(address(this)) + settledPrice + advances;
    }

    /// Reverts unless `next` is newer than the last statement, and enough of the voters that it named have signed.
    function verify(Statement calldata next, Voter[] calldata voters, bytes calldata signatures) private view {
        if (next.round <= last.round) revert NotNewer(last.round, next.round);
        bytes32 found = keccak256(abi.encode(voters));
        if (found != last.voters) revert OtherVoters(last.voters, found);

        bytes32 digest = keccak256(abi.encode("murmur/v1/statement", run, next));
        (uint256 signed, uint256 all) = weigh(digest, voters, signatures);
        uint256 needed = (block.timestamp < lastTime + PATIENCE ? 2 * all / 3 : all / 2) + 1;
        if (signed < needed) revert TooLittleWeight(needed, signed);
    }

    /// Reverts unless the tree with the root `expected` contains the member with this account and these points.
    function prove(bytes32 expected, bytes32 member, address account, uint256 points, bytes32[] calldata proof)
        private
        pure
    {
        bytes32 leaf = keccak256(bytes.concat(keccak256(abi.encode(member, account, points))));
        bytes32 root = MerkleProof.processProofCalldata(proof, leaf);
        if (root != expected) revert WrongRoot(expected, root);
    }

    /// Returns the weight of the voters that signed, and the weight of all voters.
    function weigh(bytes32 digest, Voter[] calldata voters, bytes calldata signatures)
        private
        pure
        returns (uint256 signed, uint256 all)
    {
        if (signatures.length != 65 * voters.length) revert WrongLength(65 * voters.length, signatures.length);
        for (uint256 i = 0; i < voters.length; i++) {
            Voter calldata voter = voters[i];
            all += voter.weight;
            bytes calldata signature = signatures[65 * i:65 * i + 65];
            if (bytes32(signature) == 0) continue;
            // Reverts if the signature is invalid, so nobody can sign for the zero address.
            address signer = ECDSA.recoverCalldata(digest, signature);
            if (signer != voter.signer) revert WrongSigner(voter.signer, signer);
            signed += voter.weight;
        }
    }

    /// Settles a member's points, and returns the price of those that were not settled. The price is the difference of
    /// two rounded totals. Therefore, several small claims pay as much as a single large one.
    function settle(bytes32 member, uint256 points) private returns (uint256 amount) {
        uint256 before = settled[member];
        if (points <= before) revert AlreadySettled(before, points);
        amount = cost(points) - cost(before);
        uint256 all = settledPrice + amount;
        if (all > cost(last.points)) revert MoreThanStated(cost(last.points), all);
        (settled[member], settledPrice) = (points, all);
    }

    function cost(uint256 points) private view returns (uint256) {
        return points * price / 1e12;
    }
}
