// SPDX-License-Identifier: MIT OR Apache-2.0
pragma solidity ^0.8.28;

import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Payout, Settled, Statement, Terms} from "./Payout.sol";

/// @title The directory of funded runs
/// @notice Creates payout contracts, and keeps their tickets for peers that look for a run.
/// @dev This contract creates nothing else. So its nonce gives the addresses of all payout contracts, and a reader needs
/// no logs, which providers serve only for a few blocks at a time.
contract Offers {
    /// @notice The text with which a peer joins the run that `payout` pays.
    mapping(Payout payout => string) public ticketOf;

    /// @notice A sponsor pays the members of `run` through `payout`. A peer joins the run with `ticket`.
    event Offered(bytes32 indexed run, Payout indexed payout, string ticket);

    /// @notice Creates a payout contract and moves `amount` of the caller's tokens into it. The caller approves that
    /// amount first.
    /// @param terms What the sponsor offers.
    /// @param latest The run's latest statement. If there is none yet, all fields but `voters` are zero.
    /// @param unpaid Points in the latest statement for which the sponsor does not pay. Each entry has at least one
    /// point.
    /// @param amount Money for the members, in the token's smallest unit.
    /// @param ticket The text with which a peer joins the run.
    /// @return payout The new contract.
    function offer(
        Terms calldata terms,
        Statement calldata latest,
        Settled[] calldata unpaid,
        uint256 amount,
        string calldata ticket
    ) external returns (Payout payout) {
        payout = new Payout(terms, latest, unpaid);
        ticketOf[payout] = ticket;
        SafeERC20.safeTransferFrom(terms.token, msg.sender, address(payout), amount);
        emit Offered(terms.run, payout, ticket);
    }
}
