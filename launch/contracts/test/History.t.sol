// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {Payout, Statement} from "../src/Payout.sol";
import {Run, vm} from "./Run.sol";

/// A run with five members and a sponsor. Forge calls the external functions in random order.
contract History is Run {
    uint256 private funded;
    uint256 private refunded;
    /// Each member's call of `claim` for the last statement.
    bytes[] private claims;
    /// Each member's points in the last statement.
    uint256[] private stated;
    /// Each member's call of `claimPart` and its points, while a statement is paid in part.
    bytes[] private partClaims;
    uint256[] private partStated;
    /// Money that each member has received.
    mapping(uint256 member => uint256) private received;

    /// The members have points already when the sponsor comes.
    constructor() {
        for (uint256 i = 0; i < 5; i++) {
            join(100 + i, uint96(1 + i));
            members[i].points = i * 1e12 / 7;
        }
        elect();
        payout = newSponsor(address(coin), PRICE);
        keep();
    }

    function earn(uint256 i, uint64 points) external {
        members[i % 5].points += points % 1e13;
    }

    function move(uint256 i, uint256 account) external {
        members[i % 5].account = address(uint160(1000 + account % 10));
    }

    function weigh(uint256 i, uint96 weight) external {
        members[i % 5].weight = weight / 2 + 1;
    }

    function fund(uint24 amount) external {
        coin.transfer(address(payout), amount);
        funded += amount;
    }

    /// Brings a statement. It must be accepted if the money covers it, and otherwise refused.
    function state() external {
        round++;
        Statement memory next = statement();
        uint256 expected = next.points * PRICE / 1e12;
        uint256 available = coin.balanceOf(address(payout)) + payout.settledPrice() + payout.advances();
        (bool success, bytes memory reason) = address(payout).call(stateCall(next, ALL));
        if (success) {
            elect();
            keep();
            delete partClaims;
        } else {
            vm.assertEq(reason, abi.encodeWithSelector(Payout.NotCovered.selector, expected, available), "refused");
        }
        vm.assertTrue(success == (expected <= available), "accepted");
    }

    /// Brings a statement in part. It must be accepted if the money does not cover it and no other one is open.
    function statePart() external {
        round++;
        Statement memory next = statement();
        uint256 available = coin.balanceOf(address(payout)) + payout.settledPrice() + payout.advances();
        (bool success,) = address(payout).call(inPart(stateCall(next, ALL)));
        (,, uint256 before,,) = payout.last();
        bool isUncovered = cost(next.points) > available && cost(next.points) > cost(before);
        vm.assertTrue(success == (partClaims.length == 0 && isUncovered), "accepted in part");
        if (!success) return;
        delete partStated;
        for (uint256 i = 0; i < 5; i++) {
            partClaims.push(inPart(claimCall(i)));
            partStated.push(members[i].points);
        }
    }

    function claimPart(uint256 i) public {
        if (partClaims.length == 0) return;
        uint256 before = coin.balanceOf(address(payout));
        (bool success, bytes memory reason) = address(payout).call(partClaims[i % 5]);
        received[i % 5] += before - coin.balanceOf(address(payout));
        if (success || bytes4(reason) == Payout.HeldBack.selector) return;
        vm.assertEq(reason, abi.encodeWithSelector(Payout.NothingDue.selector), "refused");
    }

    /// Claims for a member. The claim must succeed if the member has points that are not settled, and otherwise fail.
    function claim(uint256 i) public {
        i %= 5;
        bool due = stated[i] > payout.settled(members[i].id);
        uint256 before = coin.balanceOf(address(payout));
        (bool success,) = address(payout).call(claims[i]);
        received[i] += before - coin.balanceOf(address(payout));
        vm.assertTrue(success == due, "claimed");
    }

    function refund() external {
        uint256 before = coin.balanceOf(address(this));
        vm.warp(payout.lastTime() + 28 days);
        payout.refund();
        refunded += coin.balanceOf(address(this)) - before;
    }

    /// Claims for all members. Each must then have received the exact price of its points, rounded down. Of a
    /// statement that is paid in part, each must have the same fraction, but for a few units of rounding.
    function check() external {
        (uint256 all, uint256 spare, uint256 asked) = (0, funded - refunded, 0);
        for (uint256 i = 0; i < 5; i++) {
            claim(i);
            spare -= cost(stated[i]) - cost(i * 1e12 / 7);
            if (partClaims.length > 0) asked += cost(partStated[i]) - cost(stated[i]);
        }
        for (uint256 i = 0; i < 5; i++) {
            claimPart(i);
            uint256 earned = cost(stated[i]) - cost(i * 1e12 / 7);
            if (asked == 0) {
                vm.assertEq(received[i], earned, "paid to a member");
            } else {
                uint256 share = (cost(partStated[i]) - cost(stated[i])) * (spare < asked ? spare : asked) / asked;
                vm.assertLe(earned, received[i], "paid for the last statement");
                vm.assertLe(received[i], earned + share + 10, "more than its share");
                vm.assertLe(earned + share, received[i] + 20, "less than its share");
            }
            all += received[i];
        }
        vm.assertEq(coin.balanceOf(address(payout)), funded - refunded - all, "left");
    }

    function cost(uint256 points) private pure returns (uint256) {
        return points * PRICE / 1e12;
    }

    /// Stores the members' claims and points for the current statement.
    function keep() private {
        delete claims;
        delete stated;
        for (uint256 i = 0; i < 5; i++) {
            claims.push(claimCall(i));
            stated.push(members[i].points);
        }
    }
}

contract HistoryTest {
    History private history = new History();

    function targetContracts() external view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(history);
    }

    function invariant_AllThatWasStatedCanBeClaimed() external {
        history.check();
    }
}
