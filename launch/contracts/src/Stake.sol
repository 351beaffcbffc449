// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {MerkleProof} from "@openzeppelin/contracts/utils/cryptography/MerkleProof.sol";
import {Payout, Settled, Statement, Terms} from "./Payout.sol";

/// The functions of EigenLayer's contract `AllocationManager` that `Stake` calls.
interface IAllocationManager {
    struct CreateSetParams {
        uint32 operatorSetId;
        address[] strategies;
    }

    /// Replaces `CreateSetParams` from EigenLayer's version 1.9 on.
    struct CreateSetParamsV2 {
        uint32 operatorSetId;
        address[] strategies;
        address slasher;
    }

    struct SlashingParams {
        address operator;
        uint32 operatorSetId;
        address[] strategies;
        uint256[] wadsToSlash;
        string description;
    }

    function updateAVSMetadataURI(address avs, string calldata uri) external;
    function createOperatorSets(address avs, CreateSetParams[] calldata sets) external;
    function createOperatorSets(address avs, CreateSetParamsV2[] calldata sets) external;
    function slashOperator(address avs, SlashingParams calldata params) external;
}

/// Returns the last statement that a payout contract has accepted.
function lastOf(Payout payout) view returns (Statement memory last) {
    (last.round, last.root, last.points, last.convicts, last.voters) = payout.last();
}

/// @title Stake for the members of one run
/// @notice Makes a run a service (AVS) of EigenLayer. An operator names one member and allocates money to the service's
/// only operator set, 0. If the run convicts that member of a lie, anybody can destroy all money that the operator has
/// allocated. Nobody receives it. The contract has no owner.
/// @dev The contract learns of convictions from the run's statements, as a payout contract does. It is one itself, with
/// a price of zero, so it needs no money to accept a statement; `claim` and `refund` fail. README.md says what operators
/// and delegators must check.
contract Stake is Payout {
    /// @notice EigenLayer's contract `AllocationManager`.
    IAllocationManager public immutable eigen;
    /// @notice The member that an operator has named. The operator can never name another one.
    mapping(address operator => bytes32 member) public memberOf;
    /// @notice Whether an operator was slashed for its member's lie in a round.
    mapping(address operator => mapping(uint64 round => bool)) public slashed;
    address[] private strategies;

    /// @notice The strategies are not in ascending order, or one is contained twice. EigenLayer could not slash them.
    error NotAscending(address before, address found);
    /// @notice Only EigenLayer can register an operator here.
    error NotEigenLayer(address expected, address found);
    /// @notice The operator has named another member before.
    error OtherMember(bytes32 expected, bytes32 found);
    /// @notice The last statement does not convict the operator's member of a lie in this round.
    error NotConvicted(bytes32 expected, bytes32 found);
    /// @notice The operator was already slashed for this lie.
    error AlreadySlashed();

    /// @param eigen_ EigenLayer's contract `AllocationManager`.
    /// @param payout Any payout contract of the run. The new contract starts from its last statement.
    /// @param strategies_ EigenLayer's contracts for the kinds of money that operators can allocate, in ascending order.
    /// A few dozen at most, since one transaction slashes them all.
    /// @param uri URL of a description of the service for EigenLayer's users. It can be empty.
    constructor(IAllocationManager eigen_, Payout payout, address[] memory strategies_, string memory uri)
        Payout(Terms(payout.run(), IERC20(address(this)), 0, address(this)), lastOf(payout), new Settled[](0))
    {
        for (uint256 i = 1; i < strategies_.length; i++) {
            if (strategies_[i] <= strategies_[i - 1]) revert NotAscending(strategies_[i - 1], strategies_[i]);
        }
        (eigen, strategies) = (eigen_, strategies_);
        eigen.updateAVSMetadataURI(address(this), uri);
        IAllocationManager.CreateSetParamsV2[] memory sets = new IAllocationManager.CreateSetParamsV2[](1);
        (sets[0].strategies, sets[0].slasher) = (strategies_, address(this));
        try eigen.createOperatorSets(address(this), sets) {}
        catch {
            // Versions before 1.9 know only this form.
            IAllocationManager.CreateSetParams[] memory older = new IAllocationManager.CreateSetParams[](1);
            older[0].strategies = strategies_;
            eigen.createOperatorSets(address(this), older);
        }
    }

    /// @notice Destroys all money that an operator has allocated, because the run has convicted its member. Anybody can
    /// call this, once for each operator and lie.
    /// @param operator An operator that has named the member.
    /// @param round The round in which the member lied.
    /// @param proof The Merkle proof that the last statement contains the conviction.
    function slash(address operator, uint64 round, bytes32[] calldata proof) external {
        bytes32 leaf = keccak256(bytes.concat(keccak256(abi.encode(memberOf[operator], round))));
        bytes32 root = MerkleProof.processProofCalldata(proof, leaf);
        if (root != last.convicts) revert NotConvicted(last.convicts, root);
        if (slashed[operator][round]) revert AlreadySlashed();
        slashed[operator][round] = true;

        uint256[] memory parts = new uint256[](strategies.length);
        for (uint256 i = 0; i < parts.length; i++) {
            parts[i] = 1e18; // all of it
        }
        eigen.slashOperator(
            address(this), IAllocationManager.SlashingParams(operator, 0, strategies, parts, "convicted by the run")
        );
    }

    /// @notice EigenLayer calls this when an operator registers.
    /// @param data The id of the member that the operator names: 32 bytes.
    function registerOperator(address operator, address, uint32[] calldata, bytes calldata data) external {
        if (msg.sender != address(eigen)) revert NotEigenLayer(address(eigen), msg.sender);
        (bytes32 named, bytes32 member) = (memberOf[operator], abi.decode(data, (bytes32)));
        if (named != 0 && named != member) revert OtherMember(named, member);
        memberOf[operator] = member;
    }

    /// @notice EigenLayer calls this when an operator leaves. The operator can be slashed for 14 more days.
    function deregisterOperator(address, address, uint32[] calldata) external {}

    /// @notice Tells EigenLayer that no other service can register its operators here.
    function supportsAVS(address avs) external view returns (bool) {
        return avs == address(this);
    }

    /// @notice Returns the money in this contract, for `state`: always zero.
    function balanceOf(address) external pure returns (uint256) {
        return 0;
    }
}
