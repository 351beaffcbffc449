#!/usr/bin/env bash
# Runs a chain with a test coin on this machine until Ctrl-C, for rehearsing a paid run. Writes `account.key` into the current folder, and
# prints the values of NODE and TOKEN. Usage: local.sh [PORT]. Exits with 3 if the tools cannot be downloaded.
key=$PWD/account.key
port=${1:-8545}
# shellcheck source=tools.sh
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"
# shellcheck source=chain.sh
source "$source/chain.sh"

[[ ! -e "$key" || "$(<"$key")" == "$KNOWN_KEY" ]] || fail "$key has another key, which may own real money. Rehearse in an empty folder."
code=$("$forge" inspect Dollar bytecode)
chain=http://127.0.0.1:$port
! "$cast" chain-id &>/dev/null || fail "another chain runs at $chain. Stop it, or name a free port: local.sh PORT"
trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT
"$anvil" --host 127.0.0.1 --port "$port" --silent 9>&- &
await_start chain "$cast" chain-id
"$cast" send --private-key "$KNOWN_KEY" --create "$code" >/dev/null
echo "$KNOWN_KEY" >"$key"
coin=$(created "$KNOWN_ACCOUNT" 0)
exec 9>&- # other scripts may use the tools now
cat <<TEXT
NODE   $chain
TOKEN  $coin
The account of account.key has all test coins. Its key is public, so never use it on a real chain. Ctrl-C stops this chain, and deletes it.
TEXT
wait
