name: Weekly

on:
  schedule:
    - cron: "23 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    # Each part in xtask/src/soak.rs has its own job, because a hosted job may run for at most six hours.
    strategy:
      fail-fast: false
      matrix:
        part: [clusters, kernel, searches, defects, scenarios, endurance, releases, conformance, install, new-machine]
    uses: ./.github/workflows/debian.yml
    with:
      command: cargo xtask soak --only ${{ matrix.part }}
      timeout-minutes: 360

  # Hosted runners lack cgroup version 1. Without a runner that has it, this job is shown as skipped.
  containers:
    if: vars.CGROUP_V1_RUNNER != ''
    uses: ./.github/workflows/debian.yml
    with:
      command: cargo xtask soak --only containers
      runner: ${{ vars.CGROUP_V1_RUNNER }}
      timeout-minutes: 360

  # This is not part of CI, where a new advisory would fail unrelated changes.
  advisories:
    uses: ./.github/workflows/debian.yml
    with:
      command: cargo xtask advisories
      timeout-minutes: 30
