#!/usr/bin/env bash
# Checks Solidity files with `forge lint`. Usage: lint.sh FILE.... Exits with 3 if the tools cannot be downloaded.
set -euo pipefail
paths=$(realpath -e "$@")
# shellcheck source=tools.sh
source "$(dirname "${BASH_SOURCE[0]}")/tools.sh"

# tools.sh has copied the contracts to the current folder, where their imports are.
files=()
contracts=$(realpath "$source")
while IFS= read -r file; do
  case "$file" in
    "$contracts"/src/* | "$contracts"/test/*) files+=("${file#"$contracts"/}") ;;
    *) files+=("$file") ;;
  esac
done <<<"$paths"
"$forge" lint --deny warnings "${files[@]}"
