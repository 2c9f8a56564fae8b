name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable && rustup default stable
      - run: cargo test --locked
      - run: scripts/test-system lints extended

  # Signed packages need the maintainer's key, and come from scripts/release.
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable && rustup default stable
      - run: cargo build --locked --profile dist --bin quorate --bin loadgen
      - run: cargo package --locked -p quorate-base -p quorate-tls -p quorate-frames -p quorate-client
      - run: tar -czf quorate-linux-amd64.tar.gz LICENSE -C target/dist quorate loadgen
      - uses: actions/upload-artifact@v4
        with:
          name: quorate-linux-amd64
          path: quorate-linux-amd64.tar.gz
