name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo xtask package
      # An artifact loses the executable bit of its files.
      - run: tar -C target/package -cf packages.tar .
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: packages.tar
          if-no-files-found: error
