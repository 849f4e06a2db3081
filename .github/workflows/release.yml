name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    uses: ./.github/workflows/debian.yml
    with:
      # llvm-profdata must have rustc's version of LLVM. Inside the job's container, Podman uses neither overlay mounts
      # nor cgroups.
      command: |
        apt-get -qq install --no-install-recommends podman
        micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$RUNNER_TEMP/tools" \
          kubernetes-helm=4.2.0 llvm-tools=22
        export PATH="$PATH:$RUNNER_TEMP/tools/bin" STORAGE_DRIVER=vfs BUILDAH_ISOLATION=chroot
        packaging/release.sh "$GITHUB_REF_NAME"
      artifact: target/release-files
      timeout-minutes: 180
