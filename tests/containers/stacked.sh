#!/usr/bin/env bash
# stacked.sh BINARY SCRATCH: the image in place of kubeadm's own etcd, as in docs/kubernetes-store.md.
. "$(dirname "$0")/sandbox.sh"
. "$HERE/kubeadm.sh"

SECOND=192.0.2.2
TLS=(--cacert "$CERTIFICATES/etcd/ca.crt"
  --cert "$CERTIFICATES/etcd/healthcheck-client.crt" --key "$CERTIFICATES/etcd/healthcheck-client.key")

client() { sinew "$@" --endpoints "https://${MEMBER:-$NODE}:2379" "${TLS[@]}"; }
in_pod() { kubectl -n kube-system exec etcd-node -- "$@"; }
pod_ready() { within 240 kubectl -n kube-system wait --for condition=Ready "pod/$1"; }

# has_voters NAMES: the members are exactly these, and none is a learner.
has_voters() {
  client member list -w json |
    jq --exit-status --arg names "$1" '.members | all(.isLearner | not) and (map(.name) | sort | join(" ") == $names)'
}

probes() { pod_ready etcd-node && in_pod etcdctl "${TLS[@]}" endpoint health && in_pod sinew status "${TLS[@]}"; }

find_second_node() { second_init=$(pgrep --full '^tini .*/second_node.sh'); }
on_second() { nsenter --all --target "$second_init" "$@"; }

start_second_node() {
  daemon second_node "$HERE/second_node.sh" "$BINARY" "$SCRATCH" "$SECOND"
  within 60 find_second_node &&
    ip link add second type veth peer name eth0 netns "$second_init" && ip link set second up &&
    ip route add "$SECOND" dev second src "$NODE" && within 300 test -s "$SCRATCH/second_node/kubelet.pid"
}

join_control_plane() {
  local key token
  key=$(kubeadm certs certificate-key) && token=$(kubeadm token create) || return
  sed "/^kind: InitConfiguration/a certificateKey: '$key'" kubeadm.yaml >upload.yaml
  cat >join.yaml <<EOF
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {bootstrapToken: {apiServerEndpoint: "$NODE:6443", token: "$token", unsafeSkipCAVerification: true}}
controlPlane: {localAPIEndpoint: {advertiseAddress: $SECOND}, certificateKey: "$key"}
nodeRegistration: {imagePullPolicy: Never}
EOF
  kubeadm init phase upload-certs --upload-certs --config upload.yaml &&
    on_second kubeadm join --config "$WORK/join.yaml" && has_voters 'node second' && pod_ready etcd-second &&
    kubectl --server "https://$SECOND:6443" create configmap second && kubectl get configmap second &&
    MEMBER=$SECOND nothing_lost && rollout
}

served_serial() { openssl s_client -connect "$NODE:$1" </dev/null 2>/dev/null | openssl x509 -noout -serial; }
serves() { within 30 prints "$(openssl x509 -noout -serial -in "$CERTIFICATES/etcd/$2.crt")" served_serial "$1"; }

# Neither the member nor the API server is restarted. When the API server first loads its new client certificate, it
# closes all connections to kubelets, including the one that it is opening. The last command triggers that, so that no
# `kubectl exec` of a later step does.
renew_certificates() {
  local before
  before=$(served_serial 2379) && kubeadm certs renew all && on_second kubeadm certs renew all &&
    serves 2379 server && serves 2380 peer && [ "$(served_serial 2379)" != "$before" ] &&
    client endpoint health --cluster && within 60 in_pod true
}

# The member that leaves is the leader. kubeadm only warns if it cannot remove it. Without systemd, it cannot stop the
# kubelet.
reset_control_plane() {
  client move-leader "$(client member list | awk -F ', ' '$3 == "second" {print $1}')" &&
    on_second kill "$(cat "$SCRATCH/second_node/kubelet.pid")" && on_second kubeadm reset --force &&
    has_voters node && kubectl delete node second && kill -9 "$second_init" && rollout
}

change_image() {
  ctr -n k8s.io images tag "localhost/sinew/etcd:$VERSION" localhost/sinew/etcd:99.0.0 &&
    edit_configuration "s/imageTag: $VERSION/imageTag: 99.0.0/" && upgrade_control_plane &&
    grep 'image: localhost/sinew/etcd:99.0.0' "$MANIFESTS/etcd.yaml" && pod_ready etcd-node && rollout
}

# restore [FLAG...]: the flags go to etcdutl.
restore() {
  local old=/var/lib/etcd.old-$EPOCHSECONDS
  pod_ready etcd-node && save_snapshot in_pod etcdctl "${TLS[@]}" snapshot save /var/lib/etcd/snapshot.db &&
    in_pod etcdutl --write-out=table snapshot status /var/lib/etcd/snapshot.db &&
    in_pod etcdutl --data-dir /var/lib/etcd/restored snapshot restore /var/lib/etcd/snapshot.db "$@" &&
    stop_pod kube-apiserver && stop_pod etcd && start_writes &&
    test -d /var/lib/etcd/restored && mv -T /var/lib/etcd "$old" && mv -T "$old/restored" /var/lib/etcd &&
    start_pod etcd && start_pod kube-apiserver && is_restored
}

# Kubernetes' documentation names no member, so the result has the default name and peer URL.
restore_with_defaults() { restore; }

restore_as_member() {
  restore --name node --initial-advertise-peer-urls "https://$NODE:2380" --initial-cluster "node=https://$NODE:2380" &&
    has_voters node
}

require containerd start_runtime "$SCRATCH/archives/store/sinew.tar"
# Later it would inherit the mounts of the first node's pods, which `kubeadm reset` would fail to unmount.
require 'a second node' start_second_node
require 'kubeadm init' create_cluster "local: {imageRepository: localhost/sinew, imageTag: $VERSION}"
run_steps deploy probes join_control_plane renew_certificates reset_control_plane change_image \
  restore_as_member restore_with_defaults planted_loss
