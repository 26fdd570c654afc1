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
          node-version: 20
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: rustup toolchain install
      - run: .ci/run
