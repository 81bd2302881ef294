name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  REPOSITORY: ghcr.io/${{ github.repository }}
jobs:
  test:
    uses: ./.github/workflows/test.yaml
  lint:
    uses: ./.github/workflows/lint.yaml
  long:
    uses: ./.github/workflows/long.yaml
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo xtask package --tag "$GITHUB_REF_NAME" --repository "$REPOSITORY"
      # An artifact loses the executable bit of its files.
      - run: tar -C target/package -cf packages.tar .
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: packages
          path: packages.tar
          if-no-files-found: error
  test-packages:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      matrix:
        arguments:
          - "guides::"
          - "deployment::"
          - "continuity::"
          - "--test install -- --ignored"
          - "cluster::install -- --ignored"
          - "kernels::arm::arm -- --ignored"
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y kmod && modprobe -a br_netfilter binfmt_misc
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: packages
      - run: mkdir -p target/package && tar -C target/package -xf packages.tar
      - run: cargo xtask test --files target/package --agent target/package/*-linux-amd64 ${{ matrix.arguments }}
  publish:
    needs: [test, lint, long, test-packages]
    # The runner's image has cargo, docker, gh, helm and skopeo.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: packages
      - run: mkdir -p target/package && tar -C target/package -xf packages.tar
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - id: image
        run: |
          digest=$(cargo xtask publish "$REPOSITORY" | tail -n 1)
          printf 'name=%s\ndigest=%s\n' "${REPOSITORY,,}" "$digest" >>"$GITHUB_OUTPUT"
      # GitHub signs provenance for private repositories only in its enterprise plan.
      - uses: actions/attest-build-provenance@e8998f949152b193b063cb0ec769d69d929409be # v2.4.0
        continue-on-error: ${{ github.event.repository.private }}
        with:
          subject-checksums: target/package/SHA256SUMS
      - uses: actions/attest-build-provenance@e8998f949152b193b063cb0ec769d69d929409be # v2.4.0
        continue-on-error: ${{ github.event.repository.private }}
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - run: |
          changelog="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md"
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See the [changelog]($changelog)." target/package/*
