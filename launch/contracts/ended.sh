#!/usr/bin/env bash
# Lets a run of two members with a budget end long before its points would become final by their age. `payout claim --all` alone then pays
# both for all of them, and the sponsor gets the rest. Usage: ended.sh MURMUR, where MURMUR is the built program. Exits with 3 if the tools
# cannot be downloaded.
program=$(readlink -f "$1")
# shellcheck source=tools.sh
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
# shellcheck source=chain.sh
source "$source/chain.sh"

place=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$place"' EXIT
begin_chain ""
readonly MONEY=50500000
murmur() { "$program" "$@" --dir "$place/second"; }
send=(--send --key-file "$place/key")
offer=("$program" offer --token "$coin" --since 0 --ticket none --trust-one-key --dir "$place/founder")
says() { [[ "$1" == *"$2"* ]] || fail "expected '$2' in: $1"; }
number() { "$cast" call "$contract" "$1()(uint256)" | cut -d' ' -f1; }
claimable() { murmur status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["offers"][0]["claimable"])'; }

found founder --set training.schedule.total_tokens=300k --set rewards.vesting_rounds=1500 --set rewards.statement_rounds=8
# The run must not end while the sponsor is busy.
kill $! && wait $!
wallet=(--offers "$offers" --sponsor "$sponsor" --amount "$MONEY")
says "$("${offer[@]}" "${wallet[@]}" --price 1000000000 2>&1)" "under a hundredth"
says "$("${offer[@]}" "${wallet[@]}" --price 1000000000000000000000 2>&1)" "runs out"
said=$("${offer[@]}" --budget 50.5 "${send[@]}" 2>&1) || fail "$said"
says "$said" "to create the contract \`Offers\`"
says "$said" "points, which cost"
contract=$(grep -oP 'in the contract \K\w+' <<<"$said")
[[ "$(balance "$contract")" == "$MONEY" ]] || fail "the contract has $(balance "$contract")"
price=$(number price)
cp -a "$place/founder" "$place/stopped"

"$program" join --dir "$place/founder" "${LOCAL[@]}" >"$place/founder.log" 2>&1 9>&- &
peers=($!)
"$program" wait --dir "$place/founder" --until healthy --timeout 120
"$program" join "$("$program" ticket --dir "$place/founder")" --dir "$place/second" "${LOCAL[@]}" >"$place/second.log" 2>&1 9>&- &
peers+=($!)
"$program" wait --dir "$place/second" --until ended --timeout 900
for peer in "${peers[@]}"; do
  wait "$peer" || fail "a peer has not ended with exit code 0: $(tail -n 20 "$place"/*.log)"
done
refuses "would pay nobody" offer 1000000000 1 --ticket none --dir "$place/founder"
# The budget would have another price now.
refuses "has made the same offer before" "${offer[@]}" --budget 50.5 "${send[@]}"

# The second member has only heard of the contract.
promised=$(claimable)
checked=$(murmur payout check)
says "$checked" "wait for the contract"
says "$checked" "USD for a million points"
says "$checked" "left     50.5 USD"
refuses "members have earned" murmur payout refund "${send[@]}"
troubled "$place/second" "$contract" payout claim --all
murmur payout claim --all "${send[@]}"

members=0 points_of_all=0 paid=0
second=$(murmur status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["me"]["id"])')
while IFS=, read -r member account points _; do
  got=$(balance "$account")
  [[ "$got" == "$(python3 -c "print($points * $price // 10**12)")" ]] || fail "$account has $got for $points points"
  [[ "$member" != "$second" || "$promised $(claimable)" == "$got 0" ]] || fail "status said $promised, and says $(claimable), for $got"
  members=$((members + 1)) points_of_all=$((points_of_all + points)) paid=$((paid + got))
done < <(murmur payout --csv | tail -n +2)
((members == 2)) || fail "$members members were paid, not 2"
earned=$(murmur status --json | python3 -c 'import json, sys; print(sum(one["points"] for one in json.load(sys.stdin)["members"]))')
((points_of_all == earned)) || fail "the members have earned $earned points, and $points_of_all were paid"
((paid == MONEY - $(balance "$contract") && 10 * paid > 7 * MONEY)) || fail "the members got $paid of $MONEY"
checked=$(murmur payout check "$contract")
[[ "$checked" != *waiting* ]] || fail "check says that statements wait after the claim"
echo "one command has paid both members of an ended run $paid of $MONEY units, for all $earned points"

due=$(date -u -d "@$((($(number lastTime) + 28 * 86400 + 59) / 60 * 60))" '+%F %R UTC')
says "$checked" "refund   from $due"
refuses "from $due" murmur payout refund "${send[@]}"
"$cast" rpc evm_increaseTime $((28 * 86400)) >/dev/null
"$cast" rpc anvil_setCode "$coin" "$("$forge" inspect Glutton deployedBytecode)" >/dev/null
# The provider may hide the newest blocks.
"$cast" rpc anvil_mine 8 >/dev/null
refuses "members may have earned" "$program" payout refund "$contract" "${send[@]}" --dir "$place/stopped"
refuses "far more than usual" murmur payout refund "${send[@]}"
expected=$(python3 -c "print($(balance "$sponsor") + $(number unearned))")
murmur payout refund "$contract" "${send[@]}"
[[ "$(balance "$sponsor")" == "$expected" && "$(balance "$contract")" -lt 2 ]] || fail "the contract has kept $(balance "$contract")"
says "$(murmur payout refund "${send[@]}" 2>&1)" "nothing to return"
echo "the sponsor has got the rest back"
