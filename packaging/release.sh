#!/usr/bin/env bash
# release.sh TAG [FLAG...]: builds the files of a release for this machine's architecture in target/release-files, and
# publishes nothing. The flags go to `cargo xtask dist`. Needs Podman and Python with venv, and on amd64 also Helm.
set -euo pipefail
cd "$(dirname "$0")/.."

tag=${1:?usage: packaging/release.sh vVERSION [FLAG...]}
version=${tag#v}
target=${CARGO_TARGET_DIR:-target}
output=$target/release-files

# require_line FILE LINE
require_line() {
  grep -qFx "$2" "$1" && return
  echo "the tag is $tag, but $1 has no line '$2': correct the tag or the file" >&2
  exit 1
}

# image NAME FILE [FLAG...]
image() {
  podman build -f deploy/Dockerfile --build-context "binary=$scratch/$stem" -t "$1:$version" "${@:3}" .
  podman save "$1:$version" | gzip >"$output/$2"
}

# These come first, so that they cannot fail after a long build.
require_line Cargo.toml "version = \"$version\""
require_line python/pyproject.toml "version = \"$version\""
require_line deploy/helm/sinew/Chart.yaml "version: $version"
require_line deploy/helm/sinew/Chart.yaml "appVersion: $version"
architecture=$(podman info --format '{{.Host.Arch}}')
stem=sinew-$version-linux-$architecture

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
rm -rf "$output"
mkdir -p "$output"

# Zig links the wheel against an old C library, so that it is portable.
python3 -m venv "$scratch/python"
"$scratch/python/bin/pip" install --quiet --constraint python/tests/requirements.txt maturin ziglang==0.17.1
maturin() {
  PATH="$scratch/python/bin:$PATH" command maturin "$@" --manifest-path python/Cargo.toml --out "$output"
}
cargo xtask wheel-licences
maturin build --release --strip --zig --compatibility manylinux2014

# These serve all architectures, and a release can have only one file of each name.
if [ "$architecture" = amd64 ]; then
  helm package deploy/helm/sinew --destination "$output"
  maturin sdist
fi

cargo xtask dist "${@:2}"
cp "$target/dist/sinew_${version}_$architecture.deb" "$target/dist/$stem"{,-symbols}.tar.gz "$output"

tar -xf "$output/$stem.tar.gz" -C "$scratch"
image localhost/sinew "$stem-image.tar.gz"
image localhost/sinew/etcd "$stem-image-kubeadm.tar.gz" --target kubeadm

cd "$output"
sha256sum sinew* | tee SHA256SUMS
