#!/usr/bin/env bash
# Lets rustdoc write JSON, for public_items.py. Only rustdoc gets the variable: with it, cargo would compile dependencies again.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json
