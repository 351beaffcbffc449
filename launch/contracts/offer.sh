#!/usr/bin/env bash
# Checks what an offer publishes, whom it trusts, and that its money moves once. Usage: offer.sh MURMUR, where MURMUR is the built program.
# Exits with 3 if the tools cannot be downloaded.
program=$(readlink -f "$1")
# shellcheck source=tools.sh
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
# shellcheck source=chain.sh
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT
begin_chain ""
terms=(--offers "$offers" --token "$coin" --price 1 --sponsor "$sponsor")
# calls NAME OPTIONS...: prints the calls of an offer to a run, without a node.
calls() { env -u ETH_RPC_URL "$program" offer "${terms[@]}" --amount 50 --dir "$place/$1" "${@:2}"; }
# has_ticket NAME OPTIONS...: prints whether the calls contain "murmur2", with which a ticket begins.
has_ticket() {
  local printed
  printed=$(calls "$@" --trust-one-key) || fail "no offer to the run $1"
  [[ "$printed" == *6d75726d757232* ]] && echo yes || echo no
}

# check_kind NAME RISK HAS_TICKET OPTIONS...: founds a run, and checks the defaults of an offer to it.
check_kind() {
  found "$1" "${@:4}"
  local peer=$!
  refuses "$2" calls "$1"
  refuses --trust-one-key calls "$1"
  [[ "$(has_ticket "$1")" == "$3" ]] || fail "expected '$3' for a ticket in the offer to the run $1"
  [[ "$(has_ticket "$1" --ticket "$("$program" ticket --dir "$place/$1")")" == yes ]] || fail "--ticket has no effect in the run $1"
  kill "$peer" && wait "$peer"
}
check_kind friends "the last member online" no
check_kind private "the last member online" no --private
check_kind open "the sole validator" yes --open --set verification.audit_permille=100 --set verification.verdict_rounds=8 --set rewards.vesting_rounds=32
echo "only an open run's ticket is published unasked, and no offer trusts one key unasked"

calls friends --trust-one-key >/dev/null
found pair
peers=($!)
"$program" join "$("$program" ticket --dir "$place/pair")" --dir "$place/second" "${LOCAL[@]}" >"$place/second.log" 2>&1 9>&- &
peers+=($!)
"$program" wait --dir "$place/pair" --until 'members>=2' --timeout 120
kill "${peers[@]}" && wait "${peers[@]}"
refuses "it has stopped" calls pair --trust-one-key
refuses "it has stopped" calls pair --trust-one-key --since 99999
echo "an offer from now on needs a peer that follows the run, unless that run has no other member"

refuses "takes only a ticket" calls friends --since 0 --trust-one-key --ticket "$place/ticket.txt"
refuses "needs a ticket" calls friends --since 0 --trust-one-key --publish-address
# The printed approval would give any address the right to take the money.
refuses "is no contract" "$program" offer --offers "$sponsor" "${terms[@]:2}" --amount 50 --since 0 --trust-one-key --dir "$place/friends"

budget=("$program" offer --offers "$offers" --token "$coin" --sponsor "$sponsor" --since 0 --trust-one-key --dir "$place/friends" --budget)
refuses "write 1500 or 1.5000" "${budget[@]}" 1.500
refuses "only 6 digits" "${budget[@]}" 0.0000001
refuses "cannot be used with" "${budget[@]}" 50 --price 1
refuses "has heard of no offer" "$program" payout check --dir "$place/friends"

troubled "$place/friends" "$sponsor" offer "${terms[@]}" --amount 50 --since 0 --trust-one-key

offer 1 50 --since 0 --dir "$place/friends"
refuses "with --again" offer 1 50 --since 0 --dir "$place/friends"
# The command was interrupted after its transaction, and the user types another amount.
sed -i 's/"contract": .*/"contract": null/' "$place"/friends/offers/*.json
refuses "did not finish" offer 1 51 --since 0 --dir "$place/friends"
offer 1 50 --since 0 --dir "$place/friends"
[[ "$("$cast" nonce "$offers")" == 2 ]] || fail "a repeated command has offered the money twice"
offer 1 50 --since 0 --again --no-announce --dir "$place/friends"
[[ "$(balance "$(created "$offers" 2)")" == 50 ]] || fail "--again has made no further offer"
echo "the same offer is made twice only with --again"

# checked: the contracts that a command without an address works on.
checked() { "$program" payout check --dir "$place/friends" 2>&1 | grep -oP '^contract \K.*' | xargs; }
[[ "$(checked)" == "$(created "$offers" 1)" ]] || fail "--no-announce has no effect: $(checked)"
refuses "members of another run" "$program" payout announce "$(created "$offers" 2)" --dir "$place/private"
"$program" payout announce "$(created "$offers" 2)" --dir "$place/friends"
[[ "$(checked)" == "$(created "$offers" 1) $(created "$offers" 2)" ]] || fail "expected two contracts, found: $(checked)"
refuses "knows 2 contracts" "$program" payout check --json --dir "$place/friends"
sed -i 's/"chain":777/"chain":8453/g' "$place/friends/announced.json"
refuses "a node of the chain 8453 (Base)" "$program" payout check --dir "$place/friends"
echo "commands work on the announced contracts of their node's chain"

found young --set rewards.vesting_rounds=1500
offer 1000000000000 1000000 --ticket none --dir "$place/young" >/dev/null
"$cast" rpc evm_increaseTime $((29 * 86400)) >/dev/null
# The provider may hide the newest blocks.
"$cast" rpc anvil_mine 8 >/dev/null
refuses "not signed yet" "$program" payout refund --send --key-file "$place/key" --dir "$place/young"
echo "a refund leaves the money for provisional points"
