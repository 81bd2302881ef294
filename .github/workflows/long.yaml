name: long
on:
  schedule:
    - cron: "43 2 * * 2,5"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        arguments:
          - "--long"
          - "--full --unit"
          - "cluster::"
          - "surroundings:: -- --ignored"
          - "outage::load -- --ignored"
          - "kernels::host -- --ignored"
          - "kernels::stacked -- --ignored"
          - "kernels::cards -- --ignored"
          - "kernels::ipvs -- --ignored"
          - "kernels::arm -- --ignored"
          - "kernels::platforms -- --ignored"
          - "--test install -- --ignored"
          - "cluster::install -- --ignored"
    container:
      image: rust:1.95.0-bookworm
      # The lab creates namespaces and loads eBPF programs.
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe -a br_netfilter binfmt_misc
      - run: cargo xtask test ${{ matrix.arguments }}
      - if: always()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-${{ strategy.job-index }}
          path: target/xtask/tests
  compare:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      # Each run draws a fresh seed, and prints it.
      - run: cargo xtask compare
      - run: cargo xtask compare --mode tc --nodes 6 --services 24 --faults 4
      - run: |
          for bug in second-chance stray-reports fence slow-failover; do
            cargo xtask compare --sabotage "$bug"
          done
      - if: always()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-compare
          path: target/xtask/tests
  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      - name: Build the last release
        run: |
          # HEAD itself may have the tag of the release that is being tested.
          git worktree add ../released "$(git describe --tags --abbrev=0 --match 'v*' HEAD^ || echo bf82aa9e)"
          cd ../released
          cargo xtask build
          echo "KUBE_VIP_RELEASED=$PWD/target/debug/kube-vip" >>"$GITHUB_ENV"
      - run: cargo xtask test outage::mixed -- --ignored
      - run: cargo xtask test services::sessions -- --ignored
      - run: cargo xtask test coexistence::upgrade -- --ignored
      - run: cargo xtask test firewalls::real -- --ignored
  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      - run: cargo xtask mutants
  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
    env:
      RUSTC_BOOTSTRAP: 1
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: cargo install cargo-fuzz --version 0.13.1 --locked
      - run: for name in $(cargo fuzz list); do cargo fuzz run "$name" -- -max_total_time=180; done
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: crashes
          path: fuzz/artifacts
