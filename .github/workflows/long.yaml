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
          - "haproxy::imported::firewalls:: -- --ignored"
          - "outage::load -- --ignored"
          - "kernels::host -- --ignored"
          - "kernels::stacked -- --ignored"
          - "kernels::cards -- --ignored"
          - "kernels::ipvs -- --ignored"
          - "kernels::arm -- --ignored"
          - "kernels::platforms -- --ignored"
          - "kernels::without_btf -- --ignored"
          - "--test install -- --ignored"
          - "cluster::install -- --ignored"
    container:
      image: rust:1.100.1-bookworm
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
    strategy:
      fail-fast: false
      matrix:
        arguments:
          - ""
          - "--mode tc --nodes 6 --services 60 --faults 3"
          - "--mode ipvs --services 4 --faults 1"
          - "--mode hosts --rounds 30"
          - "--sabotage second-chance"
          - "--sabotage stray-reports"
          - "--sabotage fence"
          - "--sabotage slow-failover"
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      # Each run draws a fresh seed, and prints it.
      - run: cargo xtask compare ${{ matrix.arguments }}
      - if: always()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-compare-${{ strategy.job-index }}
          path: target/xtask/tests
  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe br_netfilter
      - name: Build the release
        run: |
          # HEAD itself may have the tag of the release that is being tested.
          release=$(git describe --tags --abbrev=0 --match 'v*' HEAD^ || echo 0bfffe0a)
          git worktree add ../released "$release"
          cd ../released
          cargo xtask build
          echo "KUBE_VIP_RELEASED=$PWD/target/debug/kube-vip" >>"$GITHUB_ENV"
          echo "KUBE_VIP_RELEASED_CHART=$PWD/manifests/helm/kube-vip" >>"$GITHUB_ENV"
      - run: |
          for test in outage::mixed services::sessions coexistence::upgrade firewalls::real election::mixed from_the_released_chart; do
            cargo xtask test "$test" -- --ignored
          done
  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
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
      image: rust:1.100.1-bookworm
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
