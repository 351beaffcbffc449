# shellcheck shell=bash
# shellcheck disable=SC2154 # the script that sources this one sets root
# Selects the slow tests and steps for `launch/murmur test --changed`, by the table .config/changed.txt.

# changed_files [COMMIT]: prints the files that differ from the commit at which this branch left COMMIT, and the new ones. The
# default is the branch's upstream, or else HEAD. A moved file counts at both places.
changed_files() {
  local git=(git -C "$root" -c core.quotePath=false) base=${1:-}
  [[ -n "$base" ]] || base=$("${git[@]}" rev-parse --verify --quiet '@{upstream}' 2>/dev/null) || base=HEAD
  base=$("${git[@]}" merge-base --end-of-options "$base" HEAD) &&
    "${git[@]}" diff --name-only --no-renames "$base" -- &&
    "${git[@]}" ls-files --others --exclude-standard
}

# checks_for FILE: prints the beginnings of the names of a file's tests and steps, one a line. An empty line selects all of them.
checks_for() {
  local pattern checks
  while read -r pattern checks; do
    # shellcheck disable=SC2053 # the table has patterns
    if [[ "$1" == $pattern ]]; then
      echo "${checks//, /$'\n'}"
      return
    fi
  done < <(grep '^[^#]' "$root/.config/changed.txt")
  echo
}

# select_checks FILES: sets `beginnings` for these files, which stand one a line. Each file also gets its language's linters.
select_checks() {
  local file
  # shellcheck disable=SC2034 # steps.sh reads it
  mapfile -t beginnings < <(
    {
      echo "formatting"
      while IFS= read -r file; do
        [[ -n "$file" ]] || continue
        checks_for "$file"
        [[ "$file" != *.rs ]] || echo "lint: Rust"
        if [[ ! -f "$root/$file" ]]; then echo "docs: files"; else language_of "$root/$file" | sed 's/^/lint: /'; fi
      done <<<"$1"
    } | sort -u
  )
}
