// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {Hashes} from "@openzeppelin/contracts/utils/cryptography/Hashes.sol";
import {Payout, Statement} from "../src/Payout.sol";
import {IAllocationManager, Stake} from "../src/Stake.sol";
import {Run, vm} from "./Run.sol";

struct OperatorSet {
    address avs;
    uint32 id;
}

/// The functions of EigenLayer's contracts that the tests call.
interface Eigen {
    struct AllocateParams {
        OperatorSet operatorSet;
        address[] strategies;
        uint64[] newMagnitudes;
    }

    struct RegisterParams {
        address avs;
        uint32[] operatorSetIds;
        bytes data;
    }

    struct DeregisterParams {
        address operator;
        address avs;
        uint32[] operatorSetIds;
    }

    error AlreadyMemberOfSet();
    error InvalidAVSRegistrar();
    error InvalidPermissions();
    error OperatorNotSlashable();

    function addStrategiesToDepositWhitelist(address[] calldata strategies) external;
    function depositIntoStrategy(address strategy, IERC20 token, uint256 amount) external returns (uint256);
    function registerAsOperator(address approver, uint32 allocationDelay, string calldata uri) external;
    function getOperatorShares(address operator, address[] calldata strategies) external view returns (uint256[] memory);
    function modifyAllocations(address operator, AllocateParams[] calldata params) external;
    function registerForOperatorSets(address operator, RegisterParams calldata params) external;
    function deregisterFromOperatorSets(DeregisterParams calldata params) external;
    function setAVSRegistrar(address avs, address registrar) external;
    function slashOperator(address avs, IAllocationManager.SlashingParams calldata params) external;
}

/// Stands in for EigenLayer's `StrategyBase`, which the crate lacks. Each coin is one share.
contract Strategy {
    function deposit(IERC20, uint256 amount) external pure returns (uint256) {
        return amount;
    }
}

/// Stands in for an `AllocationManager` that has retired `CreateSetParams`.
contract NewerManager {
    address public slasher;

    function updateAVSMetadataURI(address, string calldata) external {}

    function createOperatorSets(address, IAllocationManager.CreateSetParamsV2[] calldata sets) external {
        slasher = sets[0].slasher;
    }
}

contract NewerManagerTest is Run {
    function test_TheContractNamesItselfAsSlasher() public {
        join(7, 1);
        start();
        NewerManager manager = new NewerManager();
        Stake stake = new Stake(IAllocationManager(address(manager)), payout, new address[](0), "");
        vm.assertEq(manager.slasher(), address(stake), "slasher");
    }
}

/// Runs against EigenLayer's own contracts, which test.sh downloads.
contract StakeTest is Run {
    uint32 private constant DELAY = 100_800; // 14 days in blocks of 12 seconds
    Eigen private constant DELEGATION = Eigen(address(0xe1));
    Eigen private constant ALLOCATION = Eigen(address(0xe2));
    Eigen private constant DEPOSITS = Eigen(address(0xe3));
    address private constant PODS = address(0xe4);
    address private constant PERMISSIONS = address(0xe5);
    address private constant PAUSERS = address(0xe6);
    address private constant ALICE = address(0xa11ce);
    address private constant BOB = address(0xb0b);
    bytes32 private constant OTHER_CONVICTION = keccak256("leaf");
    uint32[] private sets = [0];
    /// In ascending order. Operators have only coins of the second one.
    address[] private strategies = [address(1), address(new Strategy())];
    Stake private stake;

    event log_named_uint(string what, uint256 value);

    /// Alice's and Bob's operators have 1000 coins each, and allocate half of them to the run.
    function setUp() public {
        vm.skip(!vm.exists("eigen"), "EigenLayer's contracts could not be downloaded");
        install(PERMISSIONS, "permission_controller", abi.encode("v1"));
        install(PODS, "eigen_pod_manager", abi.encode(0, 0, DELEGATION, PAUSERS, "v1"));
        install(address(DEPOSITS), "strategy_manager", abi.encode(DELEGATION, PAUSERS, "v1"));
        install(
            address(ALLOCATION), "allocation_manager", abi.encode(DELEGATION, PAUSERS, PERMISSIONS, DELAY, DELAY, "v1")
        );
        install(
            address(DELEGATION),
            "delegation_manager",
            abi.encode(DEPOSITS, PODS, ALLOCATION, PAUSERS, PERMISSIONS, DELAY, "v1")
        );
        vm.prank(address(0)); // the owner of contracts that were never initialized
        DEPOSITS.addStrategiesToDepositWhitelist(strategies);

        for (uint256 i = 0; i < 3; i++) {
            join(7 + i, 1);
        }
        start();
        stake = new Stake(IAllocationManager(address(ALLOCATION)), payout, strategies, "");
        payout = stake;
        for (uint256 i = 0; i < 2; i++) {
            address operator = [ALICE, BOB][i];
            coin.transfer(operator, 1000);
            vm.prank(operator);
            DELEGATION.registerAsOperator(address(0), 0, "");
            vm.prank(operator);
            coin.approve(address(DEPOSITS), 1000);
            vm.prank(operator);
            DEPOSITS.depositIntoStrategy(strategies[1], coin, 1000);
        }
        vm.roll(block.number + DELAY + 1);
        allocate(ALICE, 0.5e18);
        allocate(BOB, 0.5e18);
    }

    function test_AnybodyCanSlashTheOperatorOfAConvictedMemberOnce() public {
        register(ALICE, 0);
        refused(slashing(ALICE, 12), abi.encodeWithSelector(Stake.NotConvicted.selector, 0, convicts(0, 12)));
        convict(0, 12);
        vm.prank(BOB);
        emit log_named_uint("gas of slashing", accepted(slashing(ALICE, 12)));
        vm.assertEq(sharesOf(ALICE), 500, "only the allocated half is lost");

        allocate(ALICE, 0.5e18);
        refused(slashing(ALICE, 12), abi.encodeWithSelector(Stake.AlreadySlashed.selector));
        convict(0, 13);
        accepted(slashing(ALICE, 13));
        vm.assertEq(sharesOf(ALICE), 0, "another lie costs the rest");
    }

    function test_EveryOperatorThatNamedTheMemberIsSlashed() public {
        register(ALICE, 0);
        register(BOB, 0);
        convict(0, 12);
        accepted(slashing(ALICE, 12));
        accepted(slashing(BOB, 12));
        vm.assertEq(sharesOf(BOB), 500, "the first slashing does not protect the second operator");
    }

    function test_AnOperatorOfAnotherMemberIsNotSlashed() public {
        register(ALICE, 1);
        convict(0, 12);
        bytes32 expected = convicts(0, 12);
        refused(slashing(ALICE, 12), abi.encodeWithSelector(Stake.NotConvicted.selector, expected, convicts(1, 12)));
    }

    function test_LeavingSavesNoMoneyFor14Days() public {
        register(ALICE, 0);
        register(BOB, 0);
        allocate(ALICE, 0);
        deregister(ALICE);
        deregister(BOB);
        convict(0, 12);
        vm.roll(block.number + DELAY);
        accepted(slashing(ALICE, 12));
        vm.assertEq(sharesOf(ALICE), 500, "slashed on the last day");

        vm.roll(block.number + 1);
        refused(slashing(BOB, 12), abi.encodeWithSelector(Eigen.OperatorNotSlashable.selector));
        register(BOB, 0);
        accepted(slashing(BOB, 12));
        vm.assertEq(sharesOf(BOB), 500, "slashed after its return");
    }

    function test_AnOperatorCannotNameAnotherMember() public {
        register(ALICE, 0);
        bytes memory reason = abi.encodeWithSelector(Stake.OtherMember.selector, members[0].id, members[1].id);
        // EigenLayer lets a registered operator register for no set at all.
        delete sets;
        vm.expectRevert(reason);
        register(ALICE, 1);
        sets = [0];
        deregister(ALICE);
        vm.roll(block.number + DELAY + 1);
        vm.expectRevert(reason);
        register(ALICE, 1);
    }

    function test_OnlyEigenLayerRegistersOperatorsAndOnlyForThisService() public {
        bytes memory reason = abi.encodeWithSelector(Stake.NotEigenLayer.selector, ALLOCATION, this);
        vm.expectRevert(reason);
        stake.registerOperator(ALICE, address(stake), sets, abi.encode(members[1].id));
        vm.expectRevert(abi.encodeWithSelector(Eigen.InvalidAVSRegistrar.selector));
        ALLOCATION.setAVSRegistrar(address(this), address(stake));
    }

    function test_ItsCreatorCannotSlash() public {
        register(ALICE, 0);
        uint256[] memory parts = new uint256[](2);
        vm.expectRevert(abi.encodeWithSelector(Eigen.InvalidPermissions.selector));
        ALLOCATION.slashOperator(address(stake), IAllocationManager.SlashingParams(ALICE, 0, strategies, parts, ""));
    }

    function test_StrategiesThatCouldNotBeSlashedAreRefused() public {
        strategies.push(strategies[1]);
        vm.expectRevert(abi.encodeWithSelector(Stake.NotAscending.selector, strategies[1], strategies[1]));
        new Stake(IAllocationManager(address(ALLOCATION)), payout, strategies, "");
        strategies[2] = address(2);
        vm.expectRevert(abi.encodeWithSelector(Stake.NotAscending.selector, strategies[1], 2));
        new Stake(IAllocationManager(address(ALLOCATION)), payout, strategies, "");
    }

    function test_ItAcceptsStatementsWithoutMoneyAndPaysNobody() public {
        earn(0, 1e30);
        bytes memory call = stateCall(statement(), ALL);
        accepted(call);
        refused(claimCall(0), "");
        vm.warp(payout.lastTime() + 28 days);
        refused(abi.encodeCall(Payout.refund, ()), "");
    }

    // ---- helpers

    /// Lets one of EigenLayer's contracts run its constructor at a chosen address.
    function install(address to, string memory name, bytes memory arguments) private {
        vm.etch(to, bytes.concat(vm.getCode(string.concat("eigen/", name, ".json")), arguments));
        (bool success, bytes memory code) = to.call("");
        vm.assertTrue(success, name);
        vm.etch(to, code);
    }

    function allocate(address operator, uint64 magnitude) private {
        Eigen.AllocateParams[] memory params = new Eigen.AllocateParams[](1);
        params[0] = Eigen.AllocateParams(OperatorSet(address(stake), 0), new address[](1), new uint64[](1));
        (params[0].strategies[0], params[0].newMagnitudes[0]) = (strategies[1], magnitude);
        vm.prank(operator);
        ALLOCATION.modifyAllocations(operator, params);
    }

    function register(address operator, uint256 i) private {
        vm.prank(operator);
        ALLOCATION.registerForOperatorSets(
            operator, Eigen.RegisterParams(address(stake), sets, abi.encode(members[i].id))
        );
    }

    function deregister(address operator) private {
        vm.prank(operator);
        ALLOCATION.deregisterFromOperatorSets(Eigen.DeregisterParams(operator, address(stake), sets));
    }

    /// Brings a statement that convicts member `i` of a lie in a round.
    function convict(uint256 i, uint64 lie) private {
        earn(1, 1);
        Statement memory next = statement();
        next.convicts = convicts(i, lie);
        accepted(stateCall(next, ALL));
    }

    /// The root of a tree with two convictions: of member `i`, and of somebody else.
    function convicts(uint256 i, uint64 lie) private view returns (bytes32) {
        bytes32 leaf = keccak256(bytes.concat(keccak256(abi.encode(members[i].id, lie))));
        return Hashes.commutativeKeccak256(leaf, OTHER_CONVICTION);
    }

    function slashing(address operator, uint64 lie) private pure returns (bytes memory) {
        bytes32[] memory proof = new bytes32[](1);
        proof[0] = OTHER_CONVICTION;
        return abi.encodeCall(Stake.slash, (operator, lie, proof));
    }

    function sharesOf(address operator) private view returns (uint256) {
        return DELEGATION.getOperatorShares(operator, strategies)[1];
    }
}
