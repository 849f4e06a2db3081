# Sourced after sandbox.sh by the tests of Sinew as the store of Kubernetes.
. "$HERE/cluster.sh"
. "$HERE/writes.sh"

MANIFESTS=/etc/kubernetes/manifests CERTIFICATES=/etc/kubernetes/pki

# The writer creates ConfigMaps through the API server. The check reads the store, so that no cache can hide a loss.
put_key() {
  curl --silent --show-error --fail --max-time 5 --cacert $CERTIFICATES/ca.crt --cert admin.pem \
    --json "{\"metadata\": {\"name\": \"${1#load/}\"}}" "https://$NODE:6443/api/v1/namespaces/load/configmaps"
}
delete_key() { kubectl -n load delete configmap "${1#load/}"; }
stored_keys() { client get --prefix /registry/configmaps/load/ --keys-only | grep -o 'load/.*'; }

# create_cluster ETCD: takes the section `etcd` of kubeadm's configuration.
create_cluster() {
  start_kubernetes "$1" && kubectl create namespace load &&
    awk '/client-(certificate|key)-data/ {print $2}' "$KUBECONFIG" | base64 -d >admin.pem
}

api_ready() { within 240 kubectl get --raw /readyz --request-timeout=5s; }

# A rollout needs the watches and writes of the controllers, the scheduler and the kubelet.
rollout() {
  api_ready && within 120 kubectl set env deployment/app ROUND=$SECONDS &&
    within 300 kubectl rollout status --timeout=60s deployment/app
}

deploy() {
  kubectl create deployment app --image localhost/pause:local --replicas 2 && rollout &&
    prints '^/registry/deployments/default/app$' client get /registry/deployments/default/app --keys-only
}

# stop_pod NAME, start_pod NAME: a static pod, whose process has the same name.
stop_pod() { mv "$MANIFESTS/$1.yaml" . && within 120 has_exited "$1"; }
start_pod() { mv "$1.yaml" $MANIFESTS; }
has_exited() { ! pgrep --exact "$1"; }

# save_snapshot COMMAND...: later writes are lost by design, so the only one is a ConfigMap that must then disappear.
save_snapshot() { stop_writes && "$@" && kubectl create configmap later; }
is_restored() { rollout && kubectl get configmaps >listed && ! grep later listed; }

# edit_configuration SED_SCRIPT: changes the ClusterConfiguration that kubeadm keeps in the cluster.
edit_configuration() {
  kubectl -n kube-system get configmap kubeadm-config -o yaml | sed "$1" | kubectl replace -f -
}

# Writes the static pods again from that configuration, as an upgrade of Kubernetes does.
upgrade_control_plane() { kubeadm upgrade node phase control-plane; }
