name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      XDG_CACHE_HOME: /cache
      GOMODCACHE: /cache/go-modules
    container:
      image: rust:1-bookworm
      # The fault tests create loop devices and network namespaces.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/clients/go-bench/go.mod
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: rustup toolchain install
      - uses: actions/cache/restore@v4
        id: cache
        with:
          path: |
            /cache
            /usr/local/cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}-${{ github.sha }}
          restore-keys: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}-
      - run: .ci/run
      - if: github.event_name == 'push'
        uses: actions/cache/save@v4
        with:
          path: |
            /cache
            /usr/local/cargo/registry
          key: ${{ steps.cache.outputs.cache-primary-key }}
