#!/usr/bin/env bash
# store.sh MURMUR ARCHIVE [OPTION...]: stores a tiny run with a release's program, for the tests in released.rs.
#
# Three peers train and audit each other. Peer c is killed, and the others regroup without it. Then it returns, and is
# killed again while a and b stop in good order. The archive (.tar.xz) holds their folders, an export, proofs, prepared
# text, a ticket, and in expected/ what the program said of them. Each OPTION goes to `murmur new`. The keys are for
# tests only.
#
# From protocol 16 on, one amendment passes, and one stays open with the ballot of b. Without the option --open, the
# run is then private and sums by slice. With it, add `--set rewards.flops_per_token=1000000`, so that a slow machine
# passes the entry test.
set -euo pipefail
murmur=$(readlink -f "$1") archive=$(readlink -f "$2")
shift 2
work=$(mktemp -d /tmp/murmur.XXXXXX)
trap 'jobs -p | xargs -r kill -9; rm -rf "$work"' EXIT
cd "$work"
mkdir expected

for i in $(seq 400); do echo "line $i: the quick brown fox jumps over $((i % 97)) lazy dogs"; done >text.txt
cat >run.toml <<'TOML'
name = "stored"
text = ["text.txt"]
held_out_permille = 100
[model]
dim = 8
layers = 1
heads = 2
ffn = 16
[training]
seq_len = 32
batch_sequences = 2
max_inner_steps = 3
[timing]
train_secs = 2.0
[membership]
round_batches = 12
weight_delay = 1
weight_window = 4
finality_rounds = 4
regroup_secs = 1.0
regroup_minority_factor = 1.0
[verification]
audit_permille = 1000
verdict_rounds = 4
[rewards]
flops_per_token = 1_000_000_000
vesting_rounds = 8
[storage]
snapshot_rounds = 8
TOML

local=(--threads 1 --device cpu)
# peer NAME ARGS...: starts a peer in the background.
peer() { "$murmur" "${@:2}" --dir "$1" "${local[@]}" --relay none --bind 127.0.0.1:0 &>>"$1.log" & }
await() { "$murmur" wait --dir "$1" --until "$2" --timeout 200 >/dev/null; }
# status EXPRESSION: prints a Python expression about `it`, the status of peer a.
status() { "$murmur" status --dir a --json | python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }
rounds() { await a "round>=$(($(status 'it["round"]') + $1))"; }
# say NAME ARGS...: keeps what a command reports.
say() { "$murmur" "${@:2}" --json >"expected/$1.json"; }

is_steered=false is_private=false
if "$murmur" propose --help &>/dev/null; then
  is_steered=true
  [[ " $* " == *" --open "* ]] || is_private=true
  set -- --name first "$@"
fi
if "$is_private"; then set -- --private --set training.scale.slices_from=1 "$@"; fi

peer a new run.toml --unsafe-economics "$@"
a=$!
# The release of protocol 8 cannot wait for a peer that has not started.
while [[ ! -e a/status.json ]] && kill -0 "$a"; do sleep 0.1; done
await a 'round>=1'
if "$is_steered"; then "$murmur" propose --dir a --set training.optimizer.lr=0.002 --reason passes --yes; fi
if "$is_private"; then
  "$murmur" invite --dir a --seats 2 --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["ticket"])' >ticket.txt
else
  "$murmur" ticket --dir a >ticket.txt
fi
peer b join "$(cat ticket.txt)"
b=$!
peer c join "$(cat ticket.txt)" --payout-address 0x70997970C51812dc3A010C7d01b50e0d17dc79C8
c=$!
await a 'members>=3'
for _ in $(seq 60); do
  [[ "$(status 'len({member["weight"] for member in it["members"]})')" != 1 ]] || break
  rounds 1
done
# Two of three equal members have no quorum, so they must regroup.
kill -9 "$c"
rounds 3
[[ "$(status 'it["branch"]')" != 0 ]] || { echo "the run did not regroup" >&2 && exit 1; }
peer c join
c=$!
await a 'members>=3'
rounds 8
if "$is_steered"; then say proposed propose --dir b --set training.grad_clip=0.5 --reason "stays open" --yes; fi
kill -9 "$c"
kill -TERM "$a" "$b"
wait "$a" "$b"

for dir in a b c; do
  say "$dir-verify" ledger verify --dir "$dir"
  say "$dir-ledger" ledger show --dir "$dir"
done
say status status --dir b
"$murmur" export --dir a model >/dev/null
say generate generate --dir a "line 7" --max-tokens 20 --prove signed.proof
say generate-export generate --model model "line 7" --max-tokens 20 --prove export.proof
say eval eval --dir a --sequences 5 --prove eval.proof
say batches data batches a --from 700 --tokens
say prepare data prepare text.txt --out prepared --seq-len 32 --tokenizer gpt2

# The release of protocol 8 has no payouts and no LoRA.
if "$murmur" payout --help &>/dev/null; then
  say payout payout --dir a
  printf '%s\n' 'text = "text.txt"' 'model.from = "model"' '[training]' 'seq_len = 32' 'lora.rank = 2' >lora.toml
  "$murmur" train lora.toml --rounds 2 --dir lora "${local[@]}" &>lora.log
  "$murmur" export --dir lora --adapters expected/adapters >/dev/null
  "$murmur" export --dir lora expected/merged >/dev/null
else
  # No later release reads these, and they make up most of the archive.
  rm -r ./?/blobs ./?/accumulator
fi

# Peer b has lost its blob store, as after a crash.
rm -rf ./*.log b/blobs
tar --create --sort=name --owner=0 --group=0 --numeric-owner . | xz -9 >"$archive"
