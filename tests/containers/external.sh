#!/usr/bin/env bash
# external.sh BINARY SCRATCH [FLAG...]: the external store of docs/kubernetes-store.md, with failures of its members.
# The flags go to those members.
. "$(dirname "$0")/sandbox.sh"
. "$HERE/kubeadm.sh"
FLAGS=("$@")

client() { store "$@"; }

# crash NUMBER..., restart NUMBER...
crash() {
  local number
  for number; do
    kill -9 "$(cat "m$number.pid")" && within 30 test ! -e "/proc/$(cat "m$number.pid")" || return
  done
}
restart() {
  local number
  for number; do member "$number" "${FLAGS[@]}"; done
  within 60 store endpoint health
}

kill_each_member() {
  local number
  for number in 1 2 3; do crash "$number" && rollout && restart "$number" || return; done
}

kill_all_members() { crash 1 2 3 && restart 1 2 3 && rollout; }

# The API server keeps running, and must forget what is not in the snapshot.
restore() {
  local number
  save_snapshot store snapshot save snapshot && crash 1 2 3 && rm -r /var/lib/m{1,2,3} || return
  start_writes
  for number in 1 2 3; do
    sinew snapshot restore snapshot --name "m$number" --data-dir "/var/lib/m$number" --initial-cluster "$PEERS" ||
      return
  done
  restart 1 2 3 && is_restored
}

require containerd start_runtime
require store start_store "${FLAGS[@]}"
require 'kubeadm init' create_cluster "$EXTERNAL"
run_steps deploy kill_each_member kill_all_members restore planted_loss
