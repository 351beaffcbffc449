# Builds the wheels for a tag, and attaches them to a draft of the release, so that contributors need no compiler.
name: wheel
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    strategy:
      matrix:
        include:
          - { machine: x86_64, runner: ubuntu-24.04 }
          - { machine: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # This image has glibc 2.28, as RHEL 8 does. PyTorch needs no newer one.
    container: quay.io/pypa/manylinux_2_28_${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v6
      - uses: dtolnay/rust-toolchain@stable
      - run: echo /opt/python/cp312-cp312/bin >>"$GITHUB_PATH"
      - run: launch/murmur wheel dist
      - name: Install the wheel and start it
        run: |
          python3 -m venv /tmp/env
          /tmp/env/bin/pip install dist/murmur_train-*manylinux_2_28_${{ matrix.machine }}.whl
          /tmp/env/bin/murmur doctor --full --relay none
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.machine }}
          path: dist
  release:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          # Both bring the same cpu.toml.
          pattern: wheel-*
          merge-multiple: true
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --repo "$GITHUB_REPOSITORY"
        env:
          GH_TOKEN: ${{ github.token }}
