#!/usr/bin/env bash
# Lets a run pay its members. Four peers train, and one of them cheats. On a chain of this machine alone, two sponsors pay the others at
# different prices, and the cheat's operator loses its money at stake. In a second run, all members are replaced.
# Usage: pay.sh MURMUR [--short | --released | --killed], where MURMUR is the built program. Each option leaves out the second run, which
# takes minutes. --released uses the contracts of protocol 15. --killed also kills each sending command at each of its requests. Exits
# with 3 if the tools cannot be downloaded.
program=$(readlink -f "$1") length=${2:-}
[[ "$length" =~ ^(|--short|--released|--killed)$ ]] || { echo "usage: pay.sh MURMUR [--short | --released | --killed]" >&2 && exit 2; }
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT

# ---- the run

seq -f "line %g: the quick brown fox jumps over the lazy dogs" 4000 >"$place/text.txt"
# On two cores an audit can take three rounds. Its verdict must still come in time, because points become final only after three verdicts.
# No peer is killed: without a third of the signers, no statement would be accepted until that peer has caught up.
(cd "$place" && "$program" demo --text text.txt --dir demo --cheat skip --kill none --rounds 54 --json \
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

begin_chain "$length"
send() { murmur "$@" --send --key-file "$place/key"; }
# killed CONTRACT:CALL ARGUMENTS...: checks that a command changes the answer to a call, and the sponsor's money, once however it is killed.
killed() {
  [[ "$length" == --killed ]] || return 0
  python3 test/interrupt.py "$chain" "$dir" "$sponsor" "$1" "$(money_of "$sponsor")" -- \
    "$program" "${@:2}" --dir "$dir" --send --key-file "$place/key"
}

# ---- mistakes cost nothing

terms=(--price 1 --sponsor "$sponsor" --ticket none --trust-one-key)
refuses "is no contract" send offer --offers "$sponsor" --token "$coin" --amount 1 --since 0 "${terms[@]}"
refuses "cannot read the token" send offer --offers "$offers" --token "$sponsor" --amount 1 --since 0 "${terms[@]}"
refuses "has only 1,000,000,000,000,000,000,000,000 USD" send offer --offers "$offers" --token "$coin" --amount "2$(printf %030d 0)" --since 0 "${terms[@]}"
[[ "$("$cast" nonce "$sponsor")" == 2 ]] || fail "a refused offer has sent a transaction"
[[ "$("$program" offer --help && "$program" work --help && "$program" payout claim --help)" != *SECRET* ]] || fail "--help shows the URL"
# The token refuses to raise an allowance that an earlier attempt has left.
"$cast" send --private-key "$(<"$place/key")" "$coin" 'approve(address,uint256)' "$offers" 1 >/dev/null
killed "$(money_of "$(created "$offers" 1)")" offer --offers "$offers" --token "$coin" --amount 50 --since 0 "${terms[@]}"

# ---- two sponsors: one pays for all points, the other for those after the first statement

readonly PRICES=(7300000000000 3100000000000) MONEY=1000000000000000000000
first=(offer "${PRICES[0]}" "$MONEY" --since 0 --ticket none --dir "$dir")
# The chain loses the offer after it was reported, so --once makes it again.
snapshot=$("$cast" rpc evm_snapshot)
"${first[@]}"
"$cast" rpc evm_revert "$snapshot" >/dev/null
"${first[@]}" --once
early=$(created "$offers" 1)
"${first[@]}" --once | grep "in the contract $early"
journal=$(echo "$dir"/offers/*.json)
cp "$journal" "$place/journal"
# unfinished NONCE TRANSACTION: lets the journal say that this transaction was signed for the first offer.
unfinished() {
  python3 -c '
import json, sys
entry = json.load(sys.stdin)[0]
json.dump([{**entry, "contract": None, "nonce": int(sys.argv[1]), "transactions": sys.argv[2:]}], sys.stdout)' "$@" <"$place/journal" >"$journal"
}
# Another transaction took the nonce, and a contract with the same terms exists.
unfinished 2 "0x$(printf %064d 1)"
refuses "it is uncertain whether" "${first[@]}"
# If its own transaction has failed, the offer is made, whichever contracts exist.
snapshot=$("$cast" rpc evm_snapshot)
unfinished 2 "$("$cast" send --async --gas-limit 99999 --private-key "$(<"$place/key")" "$offers" 'absent()')"
"${first[@]}" | grep "in the contract $(created "$offers" 2)"
"$cast" rpc evm_revert "$snapshot" >/dev/null
# The node has dropped earlier transactions. This comes last, because the provider may still undo the command's approval.
unfinished 99 "0x$(printf %064d 1)"
refuses "the offer has the nonce 99" "${first[@]}"
cp "$place/journal" "$journal"
[[ "$("$cast" nonce "$offers")" == 2 && "$(balance "$early")" == "$MONEY" ]] || fail "the money was not offered exactly once"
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

readonly ADVANCES=0xe
if [[ "$length" != --released ]]; then
  # An open part that is newer than the records holds up no earned money.
  store "$early" "$PART_ROUND" 1000000
  send payout claim "$early" --all 2>&1 | grep "claiming only for the statement of round $middle"
  murmur payout check "$early" --json | grep '"part_matches": *false'
  store "$early" "$PART_ROUND" 0
  murmur payout check "$early" --json | grep '"part_matches": *true'
else
  send payout claim "$early" --all --round 0
fi
check "$middle" "${PRICES[0]}" "$middle" 0 1
for contract in "$early" "$late"; do
  [[ "$contract" == "$late" ]] || killed "$contract:$("$cast" calldata 'last()')" payout state "$contract"
  [[ "$contract" == "$early" ]] || send payout state "$contract"
  [[ "$contract" == "$late" ]] || killed "$(money_of "$contract")" payout claim "$contract" --all
  send payout claim "$contract" --all
  murmur payout check "$contract"
done
newest=$(known "$late")
((newest > middle)) || fail "no statement came after round $middle"
check "$newest" "${PRICES[0]}" "$middle" "${PRICES[1]}" 2

# ---- an offer of half of a statement's price, twice

readonly DEAR=7300000000000000 # 7300 for a point
# gains: the account of each member with new points between the rounds `from` and `to`, and their price.
gains() { awk 'NR == FNR { had[$1] = $3; next } $3 > had[$1] { print $2, ($3 - had[$1]) * 7300 }' <(echo none && points "$from") <(points "$to"); }
# Finds the newest statement with new points for several members. An offer's call has the round that it starts from.
from=$newest to=$newest
while (($(gains | wc -l) < 2)); do
  to=$from
  from=$((16#$(ETH_RPC_URL=$chain murmur offer --offers "$offers" --token "$coin" --amount 1 "${terms[@]}" --since $((to - 1)) 2>/dev/null | tail -n1 | cut -c315-330)))
done
half=$(gains | awk '{ sum += $2 } END { printf "%d", sum / 2 }')
for _ in 1 2; do offer "$DEAR" "$half" --since "$from" --ticket none --again --dir "$dir"; done
small=$(created "$offers" 3)
[[ "$(balance "$small") $(balance "$(created "$offers" 4)")" == "$half $half" ]] || fail "the same offer was not made twice"
if [[ "$length" == --released ]]; then
  refuses "so it cannot pay for it" send payout state "$small"
else
  declare -A had
  while read -r account _; do had[$account]=$(balance "$account"); done < <(gains)
  send payout claim "$small" --all
  while read -r account price; do
    got=$(($(balance "$account") - ${had[$account]}))
    ((2 * got == price)) || fail "$account got $got for points that cost $price"
  done < <(gains)
  send payout claim "$small" --all | grep "^Nobody"
  echo "half of a statement's price has paid each of ${#had[@]} members half"
  # Somebody's old advance uses up the limit of the shares.
  send payout state "$(created "$offers" 4)"
  store "$(created "$offers" 4)" "$ADVANCES" "$half"
  refuses "a share was not paid in full" send payout claim "$(created "$offers" 4)" --all --round 0
fi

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
lie=$(murmur payout slash "$stake" "$sponsor" | tail -n1 | cut -c75-138)
killed "$stake:$("$cast" calldata 'slashed(address,uint64)' "$sponsor" "0x$lie")" payout slash "$stake" "$sponsor"
send payout slash "$stake" "$sponsor"
refuses "already slashed" send payout slash "$stake" "$sponsor"
has_met "429 as JSON" "429 as HTML" "502 after sending" lag reorganisation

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

if [[ -n "$length" ]]; then
  refund "$early" "$late"
  exit
fi

# ---- a contract follows a second run while all its members are replaced

# All members can do their whole share of a round, so they have the same weight.
found old-1 --set membership.round_batches=7 --set training.max_inner_steps=1 --set rewards.flops_per_token=1000000000 \
  --set membership.weight_delay=1 --set membership.weight_window=4 --set timing.train_secs=4.0
peers=($!) dir=$place/old-1
offer "${PRICES[0]}" "$MONEY" --since 0 --ticket none --dir "$dir"
lasting=$(created "$offers" 5)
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
