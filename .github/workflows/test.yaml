name: test
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100.1-bookworm
      # The lab creates namespaces and loads eBPF programs.
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      - run: cargo xtask test
      - run: cargo xtask test --extended
      - if: always()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs
          path: target/xtask/tests
