name: Release packages

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: rustup toolchain install
      - run: pip install cargo-zigbuild ziglang
      - run: cargo xtask package --portable --out dist
      - name: Test the wheel
        run: |
          pip install --no-index dist/*.whl
          PYTHONPATH=tests/clients python tests/package/wheel.py
      - run: sha256sum tinykv* > SHA256SUMS
        working-directory: dist
      - uses: actions/upload-artifact@v4
        with:
          name: tinykv-${{ github.ref_name }}
          path: dist
          if-no-files-found: error
