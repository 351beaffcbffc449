// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {Offers} from "../src/Offers.sol";
import {Payout, Settled, Statement, Terms, Voter} from "../src/Payout.sol";
import {Coin, Run, vm} from "./Run.sol";

/// A token that takes a fee of 1%, returns no bool, and calls the receiver before it moves the money.
contract OddCoin {
    mapping(address => uint256) public balanceOf;

    function mint(address to, uint256 amount) external {
        balanceOf[to] += amount;
    }

    function transfer(address to, uint256 amount) external {
        if (to.code.length > 0) Receiver(to).receiving();
        balanceOf[msg.sender] -= amount;
        balanceOf[to] += amount - amount / 100;
    }
}

/// An account that makes a call before it receives money. It refuses the money if the call succeeds.
contract Receiver {
    address private to;
    bytes private call;
    bytes public answer;

    function onReceipt(address to_, bytes calldata call_) external {
        (to, call) = (to_, call_);
    }

    function receiving() external {
        bool success;
        (success, answer) = to.call(call);
        require(!success, "refused");
    }
}

contract PayoutTest is Run {
    event log_named_uint(string what, uint256 value);

    /// Four members have weights of 40, 30, 20 and 10, and no points yet.
    function setUp() public {
        for (uint256 i = 0; i < 4; i++) {
            join(7 + i, uint96(40 - 10 * i));
        }
        start();
    }

    function test_MembersArePaidForWhatTheyEarnedSinceTheSponsorCame() public {
        earn(1, 3e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[1].account), 3 * PRICE, "first sponsor");

        Payout first = payout;
        payout = newSponsor(address(coin), 2 * PRICE);
        coin.transfer(address(payout), 1e12);
        refused(claimCall(1), abi.encodeWithSelector(Payout.AlreadySettled.selector, 3e12, 3e12));
        earn(1, 5e12);
        bytes memory same = stateCall(statement(), ALL);
        accepted(same);
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[1].account), (3 + 2 * 5) * PRICE, "both sponsors");
        payout = first;
        accepted(same);
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[1].account), (3 + 5 + 2 * 5) * PRICE, "the same statement at both");
    }

    function test_AMemberWithANewAccountIsPaidOnlyTheDifference() public {
        earn(0, 1e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        members[0].account = address(0xbeef);
        earn(0, 1e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        vm.assertEq(coin.balanceOf(members[0].signer), PRICE, "old account");
        vm.assertEq(coin.balanceOf(address(0xbeef)), PRICE, "new account");
    }

    function testFuzz_ManyClaimsPayAsMuchAsOne(uint96 price, uint96[8] memory earned) public {
        payout = newSponsor(address(coin), price);
        coin.transfer(address(payout), 1e29);
        uint256 all;
        for (uint256 i = 0; i < earned.length; i++) {
            uint256 points = uint256(earned[i]) % 1e11 + 1;
            all += points;
            earn(0, points);
            if (all * price / 1e12 > 1e29) return;
            accepted(stateCall(statement(), ALL));
            accepted(claimCall(0));
        }
        vm.assertEq(coin.balanceOf(members[0].account), all * price / 1e12, "paid");
    }

    function test_AStatementNeedsMoreThanTwoThirdsOfTheWeight() public {
        earn(0, 1);
        Statement memory next = statement();
        refused(stateCall(next, 5), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 67, 60));
        accepted(stateCall(next, 3));

        // Exactly two thirds are not enough.
        members[3].weight = 0;
        earn(0, 1);
        accepted(stateCall(statement(), ALL));
        elect();
        earn(0, 1);
        refused(stateCall(statement(), 5), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 61, 60));
    }

    function test_AfterAWeekOfSilenceHalfOfTheWeightIsEnough() public {
        earn(0, 1);
        Statement memory next = statement();
        vm.warp(payout.lastTime() + 7 days - 1);
        refused(stateCall(next, 5), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 67, 60));
        vm.warp(payout.lastTime() + 7 days);
        refused(stateCall(next, 9), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 51, 50));
        accepted(stateCall(next, 5));
        earn(0, 1);
        refused(stateCall(statement(), 5), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 67, 60));
    }

    function test_EachStatementNamesTheVotersOfTheNext() public {
        members[0].weight = 0;
        join(99, 1000);
        earn(4, 1);
        accepted(stateCall(statement(), ALL));
        earn(4, 1);
        bytes memory byOldVoters = stateCall(statement(), ALL);
        bytes32 old = keccak256(abi.encode(voters));
        elect();
        bytes32 current = keccak256(abi.encode(voters));
        refused(byOldVoters, abi.encodeWithSelector(Payout.OtherVoters.selector, current, old));
        accepted(stateCall(statement(), 16));
    }

    function test_AnOldStatementIsRefused() public {
        earn(0, 1);
        bytes memory call = stateCall(statement(), ALL);
        accepted(call);
        refused(call, abi.encodeWithSelector(Payout.NotNewer.selector, 1, 1));
    }

    function test_EachVoterHasToSignTheStatementItself() public {
        earn(0, 1);
        Statement memory next = statement();
        bytes memory own = sign(7, next);
        bytes memory rest = new bytes(130);
        bytes memory call = abi.encodeCall(Payout.state, (next, voters, bytes.concat(own, own, rest)));
        refused(call, abi.encodeWithSelector(Payout.WrongSigner.selector, vm.addr(8), vm.addr(7)));
        call = abi.encodeCall(Payout.state, (next, voters, bytes.concat(own, rest)));
        refused(call, abi.encodeWithSelector(Payout.WrongLength.selector, 4 * 65, 3 * 65));
    }

    function test_NobodyCanSignForTheZeroAddress() public {
        members[0].signer = address(0);
        earn(0, 1);
        accepted(stateCall(statement(), ALL));
        elect();
        earn(0, 1);
        bytes memory invalid = bytes.concat(bytes32(uint256(1)), bytes32(uint256(1)), bytes1(0));
        bytes memory call = abi.encodeCall(Payout.state, (statement(), voters, bytes.concat(invalid, new bytes(195))));
        refused(call, abi.encodeWithSelector(ECDSA.ECDSAInvalidSignature.selector));
    }

    function test_TheLargestWeightsDoNotOverflow() public {
        for (uint256 i = 0; i < 4; i++) {
            members[i].weight = type(uint96).max;
        }
        earn(0, 1);
        accepted(stateCall(statement(), ALL));
        elect();
        earn(0, 1);
        uint256 half = 2 * uint256(type(uint96).max);
        uint256 needed = 4 * half / 3 + 1;
        refused(stateCall(statement(), 3), abi.encodeWithSelector(Payout.TooLittleWeight.selector, needed, half));
        accepted(stateCall(statement(), 7));
    }

    function test_AStatementThatTheMoneyDoesNotCoverIsRefused() public {
        earn(0, 1e18);
        bytes memory call = stateCall(statement(), ALL);
        refused(call, abi.encodeWithSelector(Payout.NotCovered.selector, 1e6 * PRICE, 1e12));
        coin.transfer(address(payout), 1e6 * PRICE - 1e12);
        accepted(call);
        vm.assertEq(payout.unearned(), 0, "unearned");
        accepted(claimCall(0));
        vm.assertEq(coin.balanceOf(address(payout)), 0, "left");
    }

    function test_HalfOfAStatementsPricePaysEachMemberHalf() public {
        payout = newSponsor(address(coin), 1000);
        coin.transfer(address(payout), 2000);
        earn(0, 3e12);
        earn(1, 1e12);
        refused(inPart(claimCall(0)), abi.encodeWithSelector(Payout.NoPart.selector));
        refused(inPart(stateCall(statement(), 5)), abi.encodeWithSelector(Payout.TooLittleWeight.selector, 67, 60));
        accepted(inPart(stateCall(statement(), ALL)));
        vm.assertEq(payout.unearned(), 0, "unearned");
        accepted(inPart(claimCall(0)));
        refused(inPart(claimCall(0)), abi.encodeWithSelector(Payout.NothingDue.selector));
        accepted(inPart(claimCall(1)));
        vm.assertEq(coin.balanceOf(members[0].account), 1500, "first member");
        vm.assertEq(coin.balanceOf(members[1].account), 500, "second member");

        // With the other half, the statement is paid in full, and nothing twice.
        coin.transfer(address(payout), 2000);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[0].account), 3000, "first member, in full");
        vm.assertEq(coin.balanceOf(members[1].account), 1000, "second member, in full");
    }

    function test_APartTakesNothingFromTheLastStatementAndAdmitsNoEarlierOne() public {
        payout = newSponsor(address(coin), 1000);
        coin.transfer(address(payout), 5000);
        earn(0, 4e12);
        refused(inPart(stateCall(statement(), ALL)), abi.encodeWithSelector(Payout.Covered.selector));
        accepted(stateCall(statement(), ALL));
        bytes memory whole = claimCall(0);
        earn(0, 1e12);
        bytes memory earlier = stateCall(statement(), ALL);
        earn(1, 1e12);
        accepted(inPart(stateCall(statement(), ALL)));
        refused(earlier, abi.encodeWithSelector(Payout.PartOpen.selector, 3));
        refused(inPart(stateCall(statement(), ALL)), abi.encodeWithSelector(Payout.PartOpen.selector, 3));

        // The order of the claims does not matter.
        accepted(inPart(claimCall(0)));
        accepted(whole);
        accepted(inPart(claimCall(0)));
        accepted(inPart(claimCall(1)));
        vm.assertEq(coin.balanceOf(members[0].account), 4500, "first member");
        vm.assertEq(coin.balanceOf(members[1].account), 500, "second member");
    }

    function test_AnOldAdvanceHoldsBackAShareUntilItsClaim() public {
        payout = newSponsor(address(coin), 1000);
        coin.transfer(address(payout), 500);
        earn(0, 1e12);
        accepted(inPart(stateCall(statement(), ALL)));
        accepted(inPart(claimCall(0)));
        coin.transfer(address(payout), 800);
        accepted(stateCall(statement(), ALL));
        bytes memory whole = claimCall(0);
        earn(1, 1e12);
        accepted(inPart(stateCall(statement(), ALL)));
        refused(inPart(claimCall(1)), abi.encodeWithSelector(Payout.HeldBack.selector, 300));
        accepted(whole);
        accepted(inPart(claimCall(1)));
        vm.assertEq(coin.balanceOf(members[0].account), 1000, "first member");
        vm.assertEq(coin.balanceOf(members[1].account), 300, "second member");
    }

    function test_OnlyWhatWasStatedIsPaid() public {
        earn(0, 1e12);
        accepted(stateCall(statement(), ALL));
        bytes32 root = statement().root;
        earn(0, 1e12);
        refused(claimCall(0), abi.encodeWithSelector(Payout.WrongRoot.selector, root, statement().root));
    }

    function test_ClaimsCannotCostMoreThanTheStatedSum() public {
        earn(0, 2e12);
        earn(1, 2e12);
        Statement memory next = statement();
        next.points = 3e12;
        accepted(stateCall(next, ALL));
        accepted(claimCall(0));
        refused(claimCall(1), abi.encodeWithSelector(Payout.MoreThanStated.selector, 3 * PRICE, 4 * PRICE));
        earn(2, 1);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(1));
    }

    function test_FewerPointsThanBeforeTakeNothingBackAndPayNothingTwice() public {
        earn(0, 3e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        members[0].points = 1e12;
        earn(1, 1e12);
        accepted(stateCall(statement(), ALL));
        refused(claimCall(0), abi.encodeWithSelector(Payout.AlreadySettled.selector, 3e12, 1e12));
        refused(claimCall(1), abi.encodeWithSelector(Payout.MoreThanStated.selector, 2 * PRICE, 4 * PRICE));
        vm.assertEq(payout.unearned(), 1e12 - 3 * PRICE, "unearned");
        earn(0, 3e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[0].account), 4 * PRICE, "paid");
    }

    function test_AfterFourWeeksOfSilenceTheSponsorGetsWhatNobodyHasEarned() public {
        earn(0, 1e12);
        earn(1, 2e12);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        uint256 before = coin.balanceOf(address(this));
        uint256 time = payout.lastTime() + 28 days;
        vm.warp(time - 1);
        refused(abi.encodeCall(Payout.refund, ()), abi.encodeWithSelector(Payout.TooEarly.selector, time, time - 1));
        vm.warp(time);
        accepted(abi.encodeCall(Payout.refund, ()));
        vm.assertEq(coin.balanceOf(address(this)) - before, 1e12 - 3 * PRICE, "refunded");
        accepted(abi.encodeCall(Payout.refund, ()));
        vm.warp(time + 3650 days);
        accepted(claimCall(1));
        vm.assertEq(coin.balanceOf(members[1].account), 2 * PRICE, "claimed late");
    }

    function test_APriceOfZeroPaysNothing() public {
        payout = newSponsor(address(coin), 0);
        earn(0, 1e30);
        accepted(stateCall(statement(), ALL));
        accepted(claimCall(0));
        vm.assertEq(coin.balanceOf(members[0].account), 0, "paid");
    }

    function test_AnAccountCanRefuseItsOwnMoneyButCannotCallBack() public {
        OddCoin odd = new OddCoin();
        Receiver receiver = new Receiver();
        payout = newSponsor(address(odd), PRICE);
        odd.mint(address(payout), 2 * PRICE);
        members[0].account = address(receiver);
        earn(0, 1e12);
        earn(1, 1e12);
        accepted(stateCall(statement(), ALL));

        receiver.onReceipt(address(odd), abi.encodeCall(OddCoin.mint, (address(1), 0)));
        refused(claimCall(0), abi.encodeWithSignature("Error(string)", "refused"));
        accepted(claimCall(1));
        vm.assertEq(odd.balanceOf(members[1].account), PRICE - PRICE / 100, "the other member, less the fee");

        bytes memory expected = abi.encodeWithSelector(ReentrancyGuardTransient.ReentrancyGuardReentrantCall.selector);
        for (uint256 i = 0; i < 3; i++) {
            bytes[3] memory calls = [claimCall(0), stateCall(statement(), ALL), abi.encodeCall(Payout.refund, ())];
            receiver.onReceipt(address(payout), calls[i]);
            accepted(claimCall(0));
            vm.assertEq(receiver.answer(), expected, "call from within a claim");
            earn(0, 1);
            accepted(stateCall(statement(), ALL));
        }
    }

    function test_TheDirectoryFundsAndLogsAnOffer() public {
        Offers offers = new Offers();
        coin.approve(address(offers), 500);
        payout = Payout(vm.computeCreateAddress(address(offers), 1));
        vm.expectEmit();
        emit Offers.Offered(ID, payout, "murmur2");
        offers.offer(Terms(ID, coin, PRICE, address(this)), statement(), new Settled[](0), 500, "murmur2");
        emit log_named_uint("gas of an offer", vm.lastCallGas().used);
        vm.assertEq(payout.unearned(), 500, "money");
        vm.assertEq(payout.sponsor(), address(this), "sponsor");
        vm.assertEq(bytes(offers.ticketOf(payout)), bytes("murmur2"), "ticket");
    }

    function test_Gas() public {
        for (uint256 size = 4; size <= 256; size *= 4) {
            delete members;
            for (uint256 key = 1; key <= size; key++) {
                join(key, 1e9);
            }
            coin = new Coin();
            start();
            earn(0, 1e12);
            earn(1, 1e12);
            accepted(stateCall(statement(), ALL));
            accepted(claimCall(0));
            uint256 first = accepted(claimCall(1));
            earn(0, 1e12);
            uint256 stated = accepted(stateCall(statement(), ALL));
            uint256 claimed = accepted(claimCall(0));
            emit log_named_uint("members", size);
            emit log_named_uint("  statement", stated);
            emit log_named_uint("  claim", claimed);
            emit log_named_uint("  first claim of a member", first);
            if (size > 16) continue;
            vm.assertLe(stated, 175_000, "gas of a statement");
            vm.assertLe(claimed, 62_000, "gas of a claim");
        }
    }
}
