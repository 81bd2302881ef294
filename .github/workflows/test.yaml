name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      # The lab creates namespaces and loads eBPF programs.
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      - run: cargo xtask test
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/xtask/tests
