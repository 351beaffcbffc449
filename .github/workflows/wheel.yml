# Builds the wheels for a tag, and attaches them to a draft of the release, so that contributors need no compiler.
# Started by hand, it only builds and checks them.
#
# To publish each tag on PyPI, an owner registers this file and the environment `pypi` there as a trusted publisher of
# murmur-train, and sets the repository's variable PUBLISH_TO_PYPI to true.
name: wheel
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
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
      - name: Train with PyTorch's CUDA library on the hollow GPU
        if: matrix.machine == 'x86_64'
        run: python3 launch/tests/test_hollow_gpu.py Kernels
        env:
          MURMUR_BINARY: /tmp/env/bin/murmur
          MURMUR_CUDA_PACKAGES: /tmp/env/lib/python3.12/site-packages
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.machine }}
          path: dist
  release:
    if: github.event_name == 'push'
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
  publish:
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: release
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: wheel-*
          merge-multiple: true
          path: dist
      - run: rm dist/cpu.toml
      - uses: pypa/gh-action-pypi-publish@release/v1
