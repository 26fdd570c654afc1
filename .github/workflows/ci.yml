name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 300 || 90 }}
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
      - if: github.event_name != 'schedule'
        run: .ci/run
      # The run's ID varies the seeds and the rotation, also while the code stays the same.
      - if: github.event_name == 'schedule'
        run: .ci/run --minutes 180 --seed "$GITHUB_RUN_ID"
      # The nightly run's extra builds would exceed the size limit of the cache.
      - if: github.event_name == 'push'
        uses: actions/cache/save@v4
        with:
          path: |
            /cache
            /usr/local/cargo/registry
          key: ${{ steps.cache.outputs.cache-primary-key }}
