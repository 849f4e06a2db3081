name: CI

on:
  push:
    branches: [main]
  pull_request:
  # A release waits for all jobs of this workflow.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    uses: ./.github/workflows/debian.yml
    with:
      # GitHub sets CI=true, which adds the conformance checks and the package.
      command: .ci/run
      timeout-minutes: 120

  # The tests run only on amd64 Linux. This keeps the binary and the published crates compiling elsewhere.
  type-check:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Check the types
        run: cargo check --locked --package sinew
