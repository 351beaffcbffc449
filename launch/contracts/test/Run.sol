// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {Arrays} from "@openzeppelin/contracts/utils/Arrays.sol";
import {Hashes} from "@openzeppelin/contracts/utils/cryptography/Hashes.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Payout, Settled, Statement, Terms, Voter} from "../src/Payout.sol";

/// The forge cheatcodes that the tests use.
interface Vm {
    struct Gas {
        uint64 limit;
        uint64 used;
        uint64 memoryUsed;
        int64 refunded;
        uint64 remaining;
    }

    function addr(uint256 key) external pure returns (address);
    function sign(uint256 key, bytes32 digest) external pure returns (uint8 v, bytes32 r, bytes32 s);
    function warp(uint256 time) external;
    function computeCreateAddress(address from, uint256 nonce) external pure returns (address);
    function expectEmit() external;
    function expectRevert(bytes calldata reason) external;
    function lastCallGas() external view returns (Gas memory);
    function skip(bool condition, string calldata reason) external;
    function exists(string calldata path) external view returns (bool);
    function getCode(string calldata path) external view returns (bytes memory);
    function etch(address to, bytes calldata code) external;
    function prank(address sender) external;
    function roll(uint256 block_) external;
    function serializeJsonType(string calldata kind, bytes calldata value) external pure returns (string memory);
    function writeJson(string calldata json, string calldata path) external;
    function assertEq(uint256 found, uint256 expected, string calldata what) external pure;
    function assertEq(address found, address expected, string calldata what) external pure;
    function assertEq(bytes calldata found, bytes calldata expected, string calldata what) external pure;
    function assertLe(uint256 found, uint256 most, string calldata what) external pure;
    function assertTrue(bool, string calldata what) external pure;
}

Vm constant vm = Vm(0x7109709ECfa91a80626fF3989D68f67F5b1DD12D);

contract Coin is ERC20("Coin", "COIN") {
    constructor() {
        _mint(msg.sender, 1e30);
    }
}

/// A token with the rules of USDT on Ethereum: six decimals, no return values, and an allowance changes only from or to
/// zero.
contract Dollar {
    string public symbol = "USD";
    uint8 public decimals = 6;
    mapping(address => uint256) public balanceOf;
    mapping(address => mapping(address => uint256)) public allowance;

    constructor() {
        balanceOf[msg.sender] = 1e30;
    }

    function approve(address spender, uint256 amount) external {
        require(amount == 0 || allowance[msg.sender][spender] == 0);
        allowance[msg.sender][spender] = amount;
    }

    function transfer(address to, uint256 amount) public virtual {
        balanceOf[msg.sender] -= amount;
        balanceOf[to] += amount;
    }

    function transferFrom(address from, address to, uint256 amount) external {
        allowance[from][msg.sender] -= amount;
        balanceOf[from] -= amount;
        balanceOf[to] += amount;
    }
}

/// A coin whose transfers waste the sender's money on fees.
contract Glutton is Dollar {
    uint256[100] private waste;

    function transfer(address to, uint256 amount) public override {
        for (uint256 i = 0; i < waste.length; i++) {
            waste[i]++;
        }
        super.transfer(to, amount);
    }
}

/// A run whose members earn points, and a sponsor that pays them.
abstract contract Run {
    struct Member {
        bytes32 id;
        address signer;
        uint96 weight;
        address account;
        uint256 points;
    }

    bytes32 internal constant ID = keccak256("run");
    /// Price of 10^12 points. It is not a round number, so amounts have to be rounded.
    uint256 internal constant PRICE = 1_234_567;
    /// The value of `signers` in `stateCall` with which all voters sign.
    uint256 internal constant ALL = type(uint256).max;

    Coin internal coin = new Coin();
    Payout internal payout;
    Member[] internal members;
    mapping(address signer => uint256) internal keys;
    uint64 internal round;
    /// Points that members had when the newest sponsor came.
    Settled[] internal unpaid;
    /// The voters that sign the next statement.
    Voter[] internal voters;

    function join(uint256 key, uint96 weight) internal {
        address signer = vm.addr(key);
        keys[signer] = key;
        members.push(Member(keccak256(abi.encode(key)), signer, weight, signer, 0));
    }

    /// Creates the contract of a sponsor that pays for points earned from now on.
    function newSponsor(address token, uint256 price) internal returns (Payout) {
        delete unpaid;
        for (uint256 i = 0; i < members.length; i++) {
            if (members[i].points > 0) unpaid.push(Settled(members[i].id, members[i].points));
        }
        return new Payout(Terms(ID, Coin(token), price, address(this)), statement(), unpaid);
    }

    /// Gives all members their votes, and funds a payout with 10^12 coins.
    function start() internal {
        elect();
        payout = newSponsor(address(coin), PRICE);
        coin.transfer(address(payout), 1e12);
    }

    /// Lets all members vote from now on, with their current weights.
    function elect() internal {
        delete voters;
        for (uint256 i = 0; i < members.length; i++) {
            voters.push(Voter(members[i].signer, members[i].weight));
        }
    }

    /// Ends a round in which member `i` has earned points.
    function earn(uint256 i, uint256 points) internal {
        members[i].points += points;
        round++;
    }

    /// Makes a call that must succeed. Returns the gas that it costs as a transaction.
    function accepted(bytes memory call) internal returns (uint256 gas) {
        (bool success, bytes memory reason) = address(payout).call(call);
        gas = vm.lastCallGas().used;
        vm.assertEq(reason, "", "refused");
        vm.assertTrue(success, "out of gas");
    }

    /// Makes a call that must fail for the expected reason.
    function refused(bytes memory call, bytes memory expected) internal {
        (bool success, bytes memory reason) = address(payout).call(call);
        vm.assertTrue(!success, "not refused");
        vm.assertEq(reason, expected, "refused for another reason");
    }

    /// The run's statement after the current round.
    function statement() internal view returns (Statement memory next) {
        Voter[] memory later = new Voter[](members.length);
        for (uint256 i = 0; i < later.length; i++) {
            later[i] = Voter(members[i].signer, members[i].weight);
            next.points += members[i].points;
        }
        (next.round, next.root, next.voters) = (round, tree()[0], keccak256(abi.encode(later)));
    }

    function digest(Statement memory next) internal pure returns (bytes32) {
        return keccak256(abi.encode("murmur/v1/statement", ID, next));
    }

    function sign(uint256 key, Statement memory next) internal pure returns (bytes memory) {
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(key, digest(next));
        return abi.encodePacked(r, s, v);
    }

    /// A call of `state`. Voter i signs if bit i of `signers` is set.
    function stateCall(Statement memory next, uint256 signers) internal view returns (bytes memory) {
        bytes memory signatures;
        for (uint256 i = 0; i < voters.length; i++) {
            bytes memory signature = signers >> i & 1 == 1 ? sign(keys[voters[i].signer], next) : new bytes(65);
            signatures = bytes.concat(signatures, signature);
        }
        return abi.encodeCall(Payout.state, (next, voters, signatures));
    }

    /// A call of `claim` for member `i`.
    function claimCall(uint256 i) internal view returns (bytes memory) {
        return abi.encodeCall(Payout.claim, (members[i].id, members[i].account, members[i].points, proof(i)));
    }

    /// Turns a call of `state` or `claim` into one of `statePart` or `claimPart`.
    function inPart(bytes memory call) internal pure returns (bytes memory changed) {
        bytes4 selector = bytes4(call) == Payout.state.selector ? Payout.statePart.selector : Payout.claimPart.selector;
        changed = bytes.concat(call);
        for (uint256 i = 0; i < 4; i++) {
            changed[i] = selector[i];
        }
    }

    /// The nodes of a StandardMerkleTree. The root is the first, and the leaves are the last, in descending order.
    function tree() private view returns (bytes32[] memory nodes) {
        bytes32[] memory leaves = new bytes32[](members.length);
        for (uint256 i = 0; i < leaves.length; i++) {
            leaves[i] = leaf(members[i]);
        }
        Arrays.sort(leaves);
        nodes = new bytes32[](2 * leaves.length - 1);
        for (uint256 i = 0; i < leaves.length; i++) {
            nodes[nodes.length - 1 - i] = leaves[i];
        }
        for (uint256 i = leaves.length - 1; i > 0; i--) {
            nodes[i - 1] = Hashes.commutativeKeccak256(nodes[2 * i - 1], nodes[2 * i]);
        }
    }

    function proof(uint256 i) private view returns (bytes32[] memory path) {
        bytes32[] memory nodes = tree();
        uint256 node = nodes.length - 1;
        while (nodes[node] != leaf(members[i])) {
            node--;
        }
        path = new bytes32[](Math.log2(node + 1));
        for (uint256 step = 0; step < path.length; step++) {
            path[step] = nodes[node % 2 == 1 ? node + 1 : node - 1];
            node = (node - 1) / 2;
        }
    }

    function leaf(Member memory member) private pure returns (bytes32) {
        return keccak256(bytes.concat(keccak256(abi.encode(member.id, member.account, member.points))));
    }
}
