#!/usr/bin/env bash
# Lets a run pay its members. Four peers train, and one of them cheats. On a chain of this machine alone, two sponsors pay the others at
# different prices, and the cheat's operator loses its money at stake. In a second run, all members are replaced.
# Usage: pay.sh MURMUR [--short], where MURMUR is the built program. --short leaves out the second run, which takes minutes. Exits
# with 3 if the tools cannot be downloaded.
program=$(readlink -f "$1") length=${2:-}
[[ -z "$length" || "$length" == --short ]] || { echo "usage: pay.sh MURMUR [--short]" >&2 && exit 2; }
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT

# ---- the run

seq -f "line %g: the quick brown fox jumps over the lazy dogs" 4000 >"$place/text.txt"
# On two cores an audit can take three rounds. Its verdict must still come in time, because points become final only after three verdicts.
(cd "$place" && "$program" demo --text text.txt --dir demo --cheat skip --rounds 54 --json \
  --set model.dim=64 --set model.layers=2 --set model.heads=2 --set model.ffn=128 --set training.seq_len=64 \
  --set training.max_inner_steps=1000 --set membership.round_batches=8000 \
  --set timing.train_secs=1.0 --set timing.collect_secs=3.0 --set timing.fetch_secs=1.5 \
  --set membership.finality_rounds=2 --set rewards.statement_rounds=3 \
  --set verification.audit_permille=1000 --set verification.verdict_rounds=6 --set rewards.vesting_rounds=14) >"$place/report.json"
dir=$place/demo/peer-1
murmur() { "$program" "$@" --dir "$dir"; }
# points ROUND: each member's id, account and final points after a round.
points() { murmur payout --round "$1" --csv | awk -F, 'NR > 1 { print $1, $2, $3 }'; }
last=$(murmur ledger verify --json | grep -o '"records":[0-9]*' | cut -d: -f2)

begin_chain
balance() { "$cast" call "$coin" 'balanceOf(address)(uint256)' "$1" | cut -d' ' -f1; }
send() { murmur "$@" --send --key-file "$place/key"; }

# ---- two sponsors: one pays for all points, the other for those after the first statement

readonly PRICES=(7300000000000 3100000000000) MONEY=1000000000000000000000
offer "${PRICES[0]}" "$MONEY" --since 0 --ticket none --dir "$dir"
early=$(created "$offers" 1)
# known CONTRACT: the round of the last statement that a contract knows.
known() { "$cast" call "$1" 'last()(uint64,bytes32,uint256,bytes32,bytes32)' | head -n1 | cut -d' ' -f1; }
# The first statement after which somebody has final points.
middle=0
for ((round = 5; round < last && $(points $((middle > 0 ? middle : 1)) | wc -l) < 1; round++)); do
  send payout state "$early" --round "$round" | grep State || true
  middle=$(known "$early")
done
offer "${PRICES[1]}" "$MONEY" --since "$middle" --ticket none --dir "$dir"
late=$(created "$offers" 2)

# check ROUND PRICE SINCE PRICE N: whether at least N accounts have the price of their points after ROUND, and the second price of those after SINCE.
check() {
  local member account points settled expected paid=0
  while read -r member account points; do
    settled=$(points "$3" | awk -v member="$member" '$1 == member { print $3 }')
    expected=$(python3 -c "print($points * $2 // 10**12 + ($points * $4 // 10**12 - ${settled:-0} * $4 // 10**12))")
    [[ "$(balance "$account")" == "$expected" ]] || fail "$account has $(balance "$account"), expected $expected"
    paid=$((paid + 1))
  done < <(points "$1")
  ((paid >= $5)) || fail "only $paid members were paid after round $1"
  echo "after round $1, $paid members have exactly what their points are worth"
}

send payout claim "$early" --all
check "$middle" "${PRICES[0]}" "$middle" 0 1
for contract in "$early" "$late"; do
  send payout state "$contract"
  send payout claim "$contract" --all
  murmur payout check "$contract"
done
newest=$(known "$late")
((newest > middle)) || fail "no statement came after round $middle"
check "$newest" "${PRICES[0]}" "$middle" "${PRICES[1]}" 2

cheat=$(grep -o '"cheats":\["[0-9a-f]*' "$place/report.json" | grep -o '[0-9a-f]*$') || true
[[ -n "$cheat" ]] || fail "nobody was caught: $(<"$place/report.json")"
! points "$newest" | grep "^$cheat" || fail "the cheat $cheat has points"

# ---- the cheat's operator loses its money at stake

# An account whose code accepts every call stands in for EigenLayer. The sponsor is also the operator.
eigen=0x00000000000000000000000000000000000e16e1
"$cast" rpc anvil_setCode "$eigen" 0x00 >/dev/null
"$cast" rpc anvil_setBalance "$eigen" 0xde0b6b3a7640000 >/dev/null
"$cast" rpc anvil_impersonateAccount "$eigen" >/dev/null
stake=$(created "$sponsor" "$("$cast" nonce "$sponsor")")
"$cast" send --private-key "$(<"$place/key")" --create "$("$forge" inspect Stake bytecode)" \
  'constructor(address,address,address[],string)' "$eigen" "$late" '[]' '' >/dev/null
"$cast" send --unlocked --from "$eigen" "$stake" \
  'registerOperator(address,address,uint32[],bytes)' "$sponsor" "$stake" '[0]' "0x$cheat" >/dev/null
send payout slash "$stake" "$sponsor"

# refund CONTRACT...: lets four weeks pass, and checks that the sponsor gets the rest of each contract back.
refund() {
  local contract rest before
  "$cast" rpc evm_increaseTime $((4 * 7 * 86400)) >/dev/null
  "$cast" rpc evm_mine >/dev/null
  for contract in "$@"; do
    rest=$("$cast" call "$contract" 'unearned()(uint256)' | cut -d' ' -f1) before=$(balance "$sponsor")
    "$cast" send --private-key "$(<"$place/key")" "$contract" 'refund()' >/dev/null
    [[ "$(balance "$sponsor")" == "$(python3 -c "print($before + $rest)")" ]] || fail "the sponsor did not get $rest back"
  done
  echo "the sponsors have the rest of their money back"
}

if [[ "$length" == --short ]]; then
  refund "$early" "$late"
  exit
fi

# ---- a contract follows a second run while all its members are replaced

# All members can do their whole share of a round, so they have the same weight.
found old-1 --set membership.round_batches=7 --set training.max_inner_steps=1 --set rewards.flops_per_token=1000000000 \
  --set membership.weight_delay=1 --set membership.weight_window=4 --set timing.train_secs=4.0
peers=($!) dir=$place/old-1
offer "${PRICES[0]}" "$MONEY" --since 0 --ticket none --dir "$dir"
lasting=$(created "$offers" 3)
for name in old-2 old-3 new-1 new-2 new-3 new-4; do
  "$program" join "$(murmur ticket)" --dir "$place/$name" "${LOCAL[@]}" >"$place/$name.log" 2>&1 9>&- &
  peers+=($!)
done
dir=$place/new-1
murmur wait --until 'members>=7' --timeout 120
now() { murmur status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["round"])'; }
# is_level N: whether N members have the same weight.
is_level() {
  murmur status --json | python3 -c '
import json, sys
print(sum(abs(member["weight"] * int(sys.argv[1]) - 1) < 0.2 for member in json.load(sys.stdin)["members"]))' "$1" | grep -qx "$1"
}
# settle N: waits until N members have signed a statement that names them all as voters. Only then can one leave and the others sign the next.
# It looks at the weights, because rounds here are so short that newcomers may lag behind for a hundred of them.
settle() {
  local level=0 deadline=$((SECONDS + 180))
  while ((level < 4)); do
    ((SECONDS < deadline)) || fail "$1 members do not have the same weight: $(murmur status)"
    murmur wait --until "round>=$(($(now) + 5))" --timeout 120
    if is_level "$1"; then level=$((level + 1)); else level=0; fi
  done
}
settle 7
for at in 0 1 2; do
  kill "${peers[at]}"
  wait "${peers[at]}"
  murmur wait --until "members<=$((6 - at))" --timeout 120
  gone=$(now)
  settle $((6 - at))
done
kill "${peers[@]:3}"
wait "${peers[@]:3}"
statements=$(send payout state "$lasting" | grep -c State)
((statements >= 3 && $(known "$lasting") > gone)) || fail "the contract knows round $(known "$lasting"); the last old member left in $gone"
send payout claim "$lasting" --all
check "$(known "$lasting")" "${PRICES[0]}" "$gone" 0 7
echo "over $statements statements, the contract has followed the run to four new members"

# ---- the runs have ended, so the sponsors get the rest back

refund "$early" "$late" "$lasting"
