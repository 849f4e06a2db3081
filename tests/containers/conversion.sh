#!/usr/bin/env bash
# conversion.sh BINARY SCRATCH: converts a kubeadm cluster from its own etcd to Sinew and back. The numbers are those of
# the steps in "A kubeadm control plane" of docs/migration.md.
. "$(dirname "$0")/sandbox.sh"
. "$HERE/kubeadm.sh"

ETCD=https://$NODE:2379 SINEW=https://$NODE:2479
for prefix in SINEW SINEW_FROM SINEW_AGAINST; do
  export ${prefix}_CACERT=$CERTIFICATES/etcd/ca.crt
  export ${prefix}_CERT=$CERTIFICATES/apiserver-etcd-client.crt ${prefix}_KEY=$CERTIFICATES/apiserver-etcd-client.key
done

current=$ETCD
client() { sinew "$@" --endpoints "$current"; }

# 1
suspend_compaction() {
  sed -i '/- kube-apiserver$/a\    - --etcd-compaction-interval=0' "$MANIFESTS/kube-apiserver.yaml" &&
    within 180 pgrep --full '^kube-apiserver --etcd-compaction-interval=0' && api_ready
}

# 2, with the manual's own settings, reduced to one member.
install_sinew() {
  { id sinew || useradd --system sinew; } && install "$BINARY" /opt/sinew &&
    install -D -o sinew -m 600 -t /etc/sinew "$CERTIFICATES/etcd/"{ca.crt,{server,peer}.{crt,key}} || return
  sed -n '/^## A kubeadm control plane/,/^## /p' "$REPO/docs/migration.md" |
    sed -n "s/10\.0\.0\.1/$NODE/g; s/,two=.*//; s/^ *SINEW_/SINEW_/p" >/etc/default/sinew
}

start_service() {
  local settings
  mapfile -t settings </etc/default/sinew
  daemon sinew setpriv --reuid sinew --regid sinew --clear-groups \
    env -i -C / SINEW_DATA_DIR=/var/lib/sinew "${settings[@]}" /opt/sinew serve
  within 60 sinew endpoint health --endpoints "$SINEW"
}

# 3
follow_etcd() {
  sinew snapshot save etcd.db --endpoints "$ETCD" &&
    sinew snapshot restore etcd.db --standby --name one --data-dir /var/lib/sinew \
      --initial-advertise-peer-urls "https://$NODE:2480" --initial-cluster "one=https://$NODE:2480" &&
    chown -R sinew: /var/lib/sinew && start_service || return
  daemon migrate sinew migrate --from "$ETCD" --endpoints "$SINEW"
  within 60 grep 'Caught up' migrate.log && rollout && sinew verify --against "$ETCD" --endpoints "$SINEW"
}

# start_api_server ENDPOINT
start_api_server() {
  current=$1
  sed -i "s|--etcd-servers=.*|--etcd-servers=$1|; /--etcd-compaction-interval/d" kube-apiserver.yaml &&
    start_pod kube-apiserver && rollout
}

# 4 to 6
switch_to_sinew() {
  stop_pod kube-apiserver && sinew migrate --from "$ETCD" --endpoints "$SINEW" --finish && start_api_server "$SINEW"
}

# configure_store ETCD: replaces the section `etcd` of kubeadm's configuration.
configure_store() { edit_configuration "/^    etcd:/,/^    [a-z]/{/^     /d; s|^    etcd:.*|    etcd: {$1}|}"; }

# 7 and 8. An upgrade must not bring etcd back.
retire_etcd() {
  local files="caFile: $SINEW_CACERT, certFile: $SINEW_CERT, keyFile: $SINEW_KEY"
  stop_pod etcd &&
    configure_store "external: {endpoints: [$SINEW], $files}" &&
    upgrade_control_plane && [ ! -e "$MANIFESTS/etcd.yaml" ] &&
    grep -e "--etcd-servers=$SINEW" "$MANIFESTS/kube-apiserver.yaml" && rollout
}

back_to_etcd() {
  local revision
  stop_pod kube-apiserver && sinew snapshot save sinew.snap --endpoints "$SINEW" &&
    sinew snapshot export sinew.snap back.db --format etcd && mv /var/lib/etcd /var/lib/etcd.old &&
    "$SCRATCH/etcd/etcdutl" snapshot restore back.db --name node --data-dir /var/lib/etcd \
      --initial-advertise-peer-urls "https://$NODE:2380" --initial-cluster "node=https://$NODE:2380" &&
    start_pod etcd && within 120 sinew endpoint health --endpoints "$ETCD" &&
    revision=$(sinew snapshot status sinew.snap -w json | jq --exit-status .revision) &&
    sinew verify --against "$SINEW" --endpoints "$ETCD" --rev "$revision" &&
    kill "$(cat sinew.pid)" && start_api_server https://127.0.0.1:2379 &&
    configure_store "local: {imageTag: $(etcd_version)}"
}

require containerd start_runtime "$SCRATCH/archives/store/etcd.tar"
require 'kubeadm init' create_cluster "local: {imageTag: $(etcd_version)}"
run_steps deploy suspend_compaction install_sinew follow_etcd switch_to_sinew retire_etcd back_to_etcd planted_loss
