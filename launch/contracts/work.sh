#!/usr/bin/env bash
# Lets a machine find work. Two runs are funded on a chain of this machine alone. `murmur work` joins the one that pays more, and moves to the other when
# the money is at an end. Usage: work.sh MURMUR, where MURMUR is the built program. Exits with 3 if the tools cannot be downloaded.
program=$(readlink -f "$1")
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT
begin_chain

found poor
found rich
offer 1000000000000000 1000000000000000000000 --dir "$place/poor"
offer 2000000000000000 1000000000000000000000 --dir "$place/rich"

# works_in NAME: waits until this machine is a member of a run.
works_in() {
  "$program" wait --dir "$place/$1" --until 'members>=2' --timeout 120 || fail "nobody came to the run $1: $(tail -n 20 "$place/work.log")"
  echo "this machine works in the run $1"
}
XDG_DATA_HOME=$place/data "$program" work --offers "$offers" --token "$coin" --every 0.003 -- "${LOCAL[@]}" >"$place/work.log" 2>&1 9>&- &
works_in rich

# Takes nearly all money out of the contract, as if the members had earned it.
"$cast" rpc anvil_impersonateAccount "$(created "$offers" 2)" >/dev/null
"$cast" rpc anvil_setBalance "$(created "$offers" 2)" 0xde0b6b3a7640000 >/dev/null
"$cast" send --unlocked --from "$(created "$offers" 2)" "$coin" 'transfer(address,uint256)' "$sponsor" 999999999999999999999 >/dev/null
works_in poor
