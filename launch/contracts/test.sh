#!/usr/bin/env bash
# Builds and tests the contracts. Exits with 3 if the tools or EigenLayer's contracts cannot be downloaded.
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

# Stake.t.sol needs EigenLayer's contracts, which are in a crate.
if [[ ! -d eigen ]]; then
  if said=$(cargo info eigen-utils@2.0.0 2>&1); then
    node test/eigen.js eigen "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/eigen-utils-2.0.0
  elif ! grep -qE 'failed to download|download of .* failed|command not found' <<<"$said"; then
    echo "$said" >&2
    exit 1
  fi
fi

"$forge" fmt --check
# If `forge test` itself compiles only some files, it does not see the structs of the others, and writes their fields in random order.
"$forge" build
# `murmur offer` carries the compiled contract.
"$forge" inspect src/Offers.sol:Offers bytecode | node -e 'process.stdout.write(Buffer.from(fs.readFileSync(0, "utf8").trim().slice(2), "hex"))' >offers.bin
cmp "$source/../observer/src/ethereum/offers.bin" offers.bin || {
  echo "The code of Offers has changed, which gives it a new address on every chain. If that is intended: cp $work/offers.bin $source/../observer/src/ethereum/" >&2
  exit 1
}
rm test/statement.json # Example.t.sol writes it again
"$forge" test -vv | tee results.txt
node test/roots.js
cmp "$source/test/statement.json" test/statement.json || {
  echo "The example has changed. If that is intended: cp $work/test/statement.json $source/test/" >&2
  exit 1
}
[[ -d eigen ]] || skip "cargo cannot download EigenLayer's contracts for Stake.sol's tests; the other contracts have passed"
grep -qE ' [1-9][0-9]* tests passed, 0 failed, 0 skipped' results.txt || {
  echo "forge has skipped tests. Every test of the contracts must run." >&2
  exit 1
}
