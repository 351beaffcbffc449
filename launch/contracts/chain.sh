# shellcheck shell=bash
# shellcheck disable=SC2154 # tools.sh sets `forge`; the script that sources this one sets `place` and `program`
# A chain of this machine alone, with a coin, the directory of offers, and runs to pay. Sourced after tools.sh.
anvil=$(tool anvil) cast=direct_cast
direct_cast() { ETH_RPC_URL=$chain "$(tool cast)" "$@"; }

fail() {
  echo "$*" >&2
  exit 1
}

# created ADDRESS N: the contract that an account or a contract creates with its transaction number N.
created() { "$cast" compute-address "$1" --nonce "$2" | grep -o '0x[0-9a-fA-F]*'; }

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }

# await_start NAME COMMAND...: waits for up to a minute until the last background process answers a command.
await_start() {
  local deadline=$((SECONDS + 60))
  until "${@:2}" >/dev/null 2>&1; do
    kill -0 $! 2>/dev/null || fail "the $1 has ended before it began"
    ((SECONDS < deadline)) || fail "the $1 has not begun within a minute"
    sleep 0.1
  done
}

# The first account of every such chain, and its key.
readonly KNOWN_ACCOUNT=0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266 KNOWN_KEY=ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80

# The contracts of protocol 15 may be on real chains for ever.
readonly RELEASE=249ccc7

# begin_chain [--released]: starts the chain, and sets `coin`, `offers`, and `sponsor`, whose key is in $place/key. Murmur reaches the chain
# through test/provider.py, and `cast` directly, at `chain`.
begin_chain() {
  local port contract directory=src/Offers.sol
  if [[ "${1:-}" == --released ]]; then
    mkdir src/released
    for contract in Offers Payout; do
      git -C "$source" show "$RELEASE:./src/$contract.sol" >"src/released/$contract.sol" || skip "git lacks the commit $RELEASE"
    done
    directory=src/released/Offers.sol
  fi
  port=$(free_port)
  chain=http://127.0.0.1:$port
  # Murmur waits for no confirmations on a chain with anvil's own id.
  "$anvil" --host 127.0.0.1 --port "$port" --chain-id 777 --silent 9>&- & # without the lock of tools.sh
  await_start chain "$cast" chain-id
  port=$(free_port)
  export ETH_RPC_URL=http://127.0.0.1:$port/v3/SECRET
  python3 test/provider.py "$chain" "$port" 9>&- &
  await_start provider "$(tool cast)" rpc test_faults
  sponsor=$KNOWN_ACCOUNT
  echo "$KNOWN_KEY" >"$place/key"
  for contract in Dollar "$directory:Offers"; do
    "$cast" send --private-key "$(<"$place/key")" --create "$("$forge" inspect "$contract" bytecode)" >/dev/null
  done
  coin=$(created "$sponsor" 0) offers=$(created "$sponsor" 1)
}

balance() { "$cast" call "$coin" 'balanceOf(address)(uint256)' "$1" | cut -d' ' -f1; }

# money_of ACCOUNT: the call that reads an account's money, as CONTRACT:CALL.
money_of() { echo "$coin:$("$cast" calldata 'balanceOf(address)' "$1")"; }

# refuses TEXT COMMAND...: checks that a command fails with this text, and shows no secret of the provider's URL.
refuses() {
  local said
  ! said=$("${@:2}" 2>&1) || fail "${*:2} has succeeded: $said"
  [[ "$said" == *"$1"* && "$said" != *SECRET* ]] || fail "${*:2} has said: $said"
}

# troubled DIR PAYER ARGUMENTS...: checks that a command takes the payer's money once behind each gateway of test/troubles.py.
troubled() {
  python3 test/troubles.py "$chain" "$1" "$sponsor" "$(money_of "$2")" -- "$program" "${@:3}" --dir "$1" --send --key-file "$place/key"
}

# store CONTRACT SLOT NUMBER: changes a variable of a payout contract.
store() { "$cast" rpc anvil_setStorageAt "$1" "$2" "$("$cast" to-uint256 "$3")" >/dev/null; }
# shellcheck disable=SC2034 # the scripts that source this one use it
readonly PART_ROUND=0x8

# has_met FAULT...: fails unless the provider has shown Murmur each of these faults.
has_met() {
  local fault faults
  faults=$("$(tool cast)" rpc test_faults)
  for fault in "$@"; do
    [[ "$faults" == *"$fault"* ]] || fail "the provider has shown no $fault: $faults"
  done
  echo "the provider's faults: $faults"
}

# Most runs here are among friends, or get their offer while the founder is the only signer.
TRUST=(--trust-one-key)

# offer PRICE AMOUNT OPTIONS...: offers money to the members of a run.
offer() {
  "$program" offer --offers "$offers" --token "$coin" --price "$1" --amount "$2" --sponsor "$sponsor" "${TRUST[@]}" \
    --send --key-file "$place/key" "${@:3}"
}

LOCAL=(--relay none --bind 127.0.0.1:0 --threads 1 --device cpu)

# found NAME OPTIONS...: creates a run with short rounds, whose points are final soon.
found() {
  seq -f "line %g: the quick brown fox jumps over the lazy dogs" 4000 >"$place/$1.txt"
  cat >"$place/$1.toml" <<TOML
name = "$1"
text = ["$1.txt"]
[model]
dim = 32
layers = 1
heads = 2
ffn = 64
[training]
seq_len = 32
batch_sequences = 2
max_inner_steps = 100
[timing]
train_secs = 1.0
[membership]
round_batches = 1000
finality_rounds = 2
[verification]
audit_permille = 0
verdict_rounds = 2
[rewards]
vesting_rounds = 2
flops_per_token = 1000000
statement_rounds = 2
TOML
  (cd "$place" && exec "$program" new "$1.toml" --unsafe-economics --dir "$1" "${LOCAL[@]}" "${@:2}") >"$place/$1.log" 2>&1 9>&- &
  "$program" wait --dir "$place/$1" --until 'round>=1' --timeout 120 >/dev/null
}
