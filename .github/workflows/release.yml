name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  advisories:
    uses: ./.github/workflows/debian.yml
    with:
      command: cargo xtask advisories
      timeout-minutes: 30

  build:
    needs: [test, advisories]
    # Profile-guided optimization runs the binary, so each architecture is built on its own runner.
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/debian.yml
    with:
      # Inside the job's container, Podman uses neither overlay mounts nor cgroups.
      command: |
        apt-get -qq update
        apt-get -qq install --no-install-recommends podman
        rustup component add llvm-tools
        if [ "$RUNNER_ARCH" = X64 ]; then
          micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$RUNNER_TEMP/tools" \
            kubernetes-helm=4.2.0
        fi
        export PATH="$PATH:$RUNNER_TEMP/tools/bin" STORAGE_DRIVER=vfs BUILDAH_ISOLATION=chroot
        packaging/release.sh "$GITHUB_REF_NAME"
      artifact: target/release-files
      runner: ${{ matrix.runner }}
      timeout-minutes: 180

  # The files of a run expire, and need a login. Only this job may write, and it runs no code of the repository.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/download-artifact@v8
      - name: Combine the architectures, and verify their checksums
        run: |
          mkdir files
          mv sinew-{X64,ARM64}/sinew* files
          sort --key 2 sinew-{X64,ARM64}/SHA256SUMS >files/SHA256SUMS
          cd files
          sha256sum --check --strict SHA256SUMS
      # The release stays a draft until all files are uploaded.
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" files/* --verify-tag --title "Sinew ${GITHUB_REF_NAME#v}" \
            --notes "Before you upgrade, read the required actions in [the changelog]($changelog)."
