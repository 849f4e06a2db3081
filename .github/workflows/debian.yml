# Runs a command in the environment that .ci/run and xtask assume: as root on Debian 12, whose packages they name.
# Its C library is also the oldest that the packaged binary supports.
name: Run on Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      artifact:
        description: A directory to attach to the run, as sinew-X64 or sinew-ARM64
        type: string
        default: ""
      runner:
        type: string
        default: ubuntu-24.04
      timeout-minutes:
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: rust:1.100-bookworm
      # The chaos tests mount file systems and create network namespaces. The init process reaps orphaned servers.
      options: --privileged --init
      volumes:
        - /usr/local/lib/android:/unused/android
    env:
      # A hosted runner keeps no cache, and has little disk space.
      CARGO_INCREMENTAL: "0"
      DEBIAN_FRONTEND: noninteractive
    defaults:
      run:
        shell: bash
    steps:
      # A hosted runner guarantees only 14 GB for the image, the builds and the data of the tests.
      - name: Free disk space
        run: rm -rf /unused/android/*
      - uses: actions/checkout@v7
        with:
          # Earlier releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Trust the checkout, whose directory belongs to the runner's user
        run: git config --global --add safe.directory '*'
      - name: Install the linters of Rust
        run: rustup component add clippy rustfmt
      # Debian 12 has Node.js 18.
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - name: Install Debian packages
        run: .ci/install
      - name: Run the command
        run: ${{ inputs.command }}
      - if: inputs.artifact != ''
        uses: actions/upload-artifact@v7
        with:
          name: sinew-${{ runner.arch }}
          path: ${{ inputs.artifact }}
          if-no-files-found: error
