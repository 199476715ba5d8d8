# Runs everything that must pass before a change is merged.
name: CI
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # Tests build earlier releases.
          fetch-depth: 0
      # A later version can have lints that fail.
      - run: rustup toolchain install 1.95.0 --profile minimal && rustup default 1.95.0
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      # Some tests create network namespaces or mount disks.
      - run: sudo env "HOME=$HOME" "PATH=$PATH" .ci/run
      - run: sudo env "HOME=$HOME" "PATH=$PATH" CARGO_INCREMENTAL=0 .ci/test upgrade
      - name: Give the files of root to the user that saves the cache
        if: always()
        run: sudo chown -R "$USER" ~/.cargo target

  # macOS is only for development: the binary builds, and `posthorn dev` becomes ready.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.95.0 --profile minimal && rustup default 1.95.0
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: cargo build --locked -p posthorn
      - run: |
          target/debug/posthorn dev &
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:8080/readyz
          kill $!
