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
