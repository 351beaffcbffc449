#!/usr/bin/env bash
# Lets most of a run's signers crash for good. Its earned money can still be claimed, and a new sponsor can pay the new signers. One of these
# then leaves with Ctrl-C, and pay goes on. `murmur work` gets past the ticket of a peer that is gone. Usage: gone.sh MURMUR, where MURMUR is
# the built program. Exits with 3 if the tools cannot be downloaded.
program=$(readlink -f "$1")
# shellcheck source=tools.sh
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
# shellcheck source=chain.sh
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT
begin_chain ""
readonly PRICE=1000000000000000 MONEY=1000000000000000000000
murmur() { "$program" "$@" --dir "$place/heir"; }
send() { murmur "$@" --send --key-file "$place/key"; }
field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
pass_rounds() { murmur wait --until "round>=$(($(murmur status --json | field round) + $1))" --timeout 300; }
# The provider undoes every fifth transaction with those after it, so five at once may never get through.
claim_each() {
  local member
  for member in $(murmur payout --csv | tail -n +2 | cut -d, -f1); do send payout claim "$1" --member "$member" --round 0; done
}

# A round counts as a day, so the members give up on their signers after 112 rounds.
found founder --set rewards.nominal_round_secs=86400 --set rewards.flops_per_token=1000000000 --set membership.finality_rounds=12 \
  --set membership.weight_delay=1 --set training.max_inner_steps=5 --set membership.regroup_secs=10.0
peers=($!)
offer "$PRICE" "$MONEY" --since 0 --ticket none --dir "$place/founder"
old=$(created "$offers" 1)
offer "$PRICE" 1 --since 0 --ticket none --dir "$place/founder"
poor=$(created "$offers" 2)
stale=$("$program" ticket --dir "$place/founder")
# A week is only seven rounds here. A lone peer would delete its records within seconds, faster than a newcomer can join.
for name in second third fourth heir; do
  "$program" join "$stale" --dir "$place/$name" --archive "${LOCAL[@]}" >"$place/$name.log" 2>&1 9>&- &
  peers+=($!)
done
murmur wait --until 'members>=5' --timeout 120
# No voter has more than a quarter of the weight, so five that have worked have the same. A statement then names them.
have_worked() { murmur ledger show --json | python3 -c 'import json, sys; sys.exit(sum(one["tokens"] > 0 for one in json.load(sys.stdin)["members"]) < 5)'; }
deadline=$((SECONDS + 120))
until have_worked; do
  ((SECONDS < deadline)) || fail "not all members work: $(murmur status)"
  pass_rounds 1
done
pass_rounds 48
# Two crash, and soon a third. So a majority goes on each time, but no statement names the remaining voters in between.
kill -KILL "${peers[@]:0:2}"
murmur wait --until 'members<=3' --timeout 300
pass_rounds 1 # until the new branch has a record, the weights are those of all five
kill -KILL "${peers[2]}"
murmur wait --until 'members<=2' --timeout 300
pass_rounds 116

send payout state "$poor"
[[ "$(murmur payout check "$poor")" == *"only in part"* ]] || fail "check does not name the statement that is paid in part"
# A contract refuses the statements before one that it pays in part.
store "$old" "$PART_ROUND" 1000000
checked=$(murmur payout check "$old")
[[ "$checked" == *"part     NOT"* && "$checked" != *"its refund"* && "$checked" != *--since* && "$checked" != *"only in part"* ]] || fail "check says: $checked"
store "$old" "$PART_ROUND" 0
[[ "$(murmur payout check "$old")" == *"before its refund"* ]] || fail "check does not advise to bring the last statements"
send payout state "$old"
# A statement between the crashes may have too few signatures, and the contract then takes it a week later.
weeks=0
while [[ "$(murmur payout check "$old")" == *"before its refund"* ]]; do
  "$cast" rpc evm_increaseTime $((7 * 24 * 3600)) >/dev/null
  "$cast" rpc evm_mine >/dev/null
  send payout state "$old"
  ((++weeks <= 3)) || fail "the contract does not take the last statements"
done
claim_each "$old"
[[ "$(balance "$old")" != "$MONEY" ]] || fail "nobody was paid for the statements of the first signers"
checked=$(murmur payout check "$old" --json)
[[ "$(field ledger_matches <<<"$checked") $(field follows_run <<<"$checked")" == "True False" ]] || fail "check says: $checked; $(tail -n 20 "$place/heir.log")"
echo "the money that the first signers have stated was paid"
last_stated=$(murmur payout check "$old" | grep -oP -- '--since \K[0-9]+')
"$cast" rpc evm_increaseTime $((29 * 24 * 3600)) >/dev/null
"$cast" rpc evm_mine >/dev/null
refuses "its signers were away" send payout refund "$old"
echo "a refund leaves the money for the points that the contract cannot learn of"

offer "$PRICE" "$MONEY" --ticket "$(murmur ticket)" --publish-address --dir "$place/heir"
new=$(created "$offers" 3)
pass_rounds 32
send payout state "$new"
send payout claim "$new"
[[ "$(balance "$new")" != "$MONEY" ]] || fail "a new sponsor has paid nothing"
echo "a new sponsor pays for the statements of the new signers"

offer "$PRICE" "$MONEY" --since "$last_stated" --ticket none --dir "$place/heir"
continued=$(created "$offers" 4)
checked=$(murmur payout check "$continued" --json)
[[ "$(field ledger_matches <<<"$checked") $(field follows_run <<<"$checked")" == "True True" ]] || fail "check says: $checked"
send payout state "$continued"
claim_each "$continued"
stated=$(murmur payout --round "$(murmur payout check "$continued" --json | field round)" --json | field points)
paid=$(python3 -c "print(2 * $MONEY - $(balance "$old") - $(balance "$continued"))")
((paid == stated * (PRICE / 1000000000000))) || fail "two contracts have paid $paid for $stated points"
echo "a contract that continues the first one pays each remaining point once"

# One of the two signers leaves with half of the weight. No week passes on the chain, so the contract needs two thirds.
kill -INT "${peers[3]}"
wait "${peers[3]}" || fail "the signer has not left in good order: $(tail -n 20 "$place/fourth.log")"
murmur wait --until 'members<=1' --timeout 120
left=$(murmur status --json | field round)
id=$(murmur status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["me"]["id"])')
had=$(murmur payout --round "$left" --csv | awk -F, -v id="$id" '$1 == id { print $3 }')
pass_rounds 36
send payout state "$new"
claim_each "$new"
checked=$(murmur payout check "$new" --json)
[[ "$(field ledger_matches <<<"$checked") $(field follows_run <<<"$checked")" == "True True" ]] || fail "check says: $checked"
(($(field round <<<"$checked") > left + 4 && $(field own_settled <<<"$checked") > had)) ||
  fail "no points after round $left were paid: $checked; $(tail -n 20 "$place/fourth.log")"
echo "a signer with half of the weight has handed over, and later points were paid"

offer "$PRICE" 1 --ticket "$stale" --dir "$place/heir"
XDG_DATA_HOME=$place/data "$program" work --offers "$offers" --token "$coin" -- "${LOCAL[@]}" >"$place/work.log" 2>&1 9>&- &
murmur wait --until 'members>=2' --timeout 300 || fail "nobody came: $(tail -n 20 "$place/work.log")"
[[ "$(grep -c "working in run" "$place/work.log")" == 2 ]] || fail "the newest ticket was not tried first: $(<"$place/work.log")"
echo "a machine has joined with the older ticket that still works"
