# Sourced by chart.sh: operations on the release RELEASE, which the client reaches with the flags in CLIENT.
CHART=$REPO/deploy/helm/sinew RELEASE=sinew CLIENT=(--endpoints sinew.default.svc:2379)
# The default requests would not fit on two cores.
VALUES=image.repository=localhost/sinew,image.pullPolicy=Never
VALUES+=,resources.requests.cpu=50m,backup.resources.requests.cpu=10m

client() { sinew "$@" "${CLIENT[@]}"; }

# use_release NAME [FLAG...]: directs the functions and the writer to another release, with TLS if there are flags.
use_release() {
  stop_writes
  RELEASE=$1 CLIENT=(--endpoints "${2:+https://}$1.default.svc:2379" "${@:2}")
  start_writes
}

install_chart() { helm install "$RELEASE" "$CHART" --set "$VALUES" --timeout 10m "$@"; }
upgrade() { helm upgrade "$RELEASE" "$CHART" --reuse-values --timeout 10m "$@"; }

# Helm's `--wait` may return, or fail, while the StatefulSet and its pods still exist.
uninstall() {
  helm uninstall "$RELEASE" &&
    within 180 prints '^No resources found' kubectl get statefulset,pod -l "app.kubernetes.io/instance=$RELEASE"
}

uids() { kubectl get "$@" --ignore-not-found --no-headers -o custom-columns=:metadata.uid; }

are_gone() {
  local present
  present=$(uids pvc,pod) && ! grep -qFx "$1" <<<"$present"
}

# Deletes claims or pods. kubectl's own wait can hang if the StatefulSet quickly creates a pod of the same name.
delete_objects() {
  local old
  old=$(uids "$@") && kubectl delete --wait=false "$@" && within 300 are_gone "$old"
}

nodes() { echo "app.kubernetes.io/instance=$RELEASE,app.kubernetes.io/component=node"; }
lose_all_volumes() { delete_objects pvc,pod -l "$(nodes)"; }
in_node() { kubectl exec "$RELEASE-0" -- sinew "$@"; }
in_backup() { kubectl exec "deploy/$RELEASE-backup" -c backup -- "$@"; }

# backup_logs CONTAINER PATTERN
backup_logs() { within 240 prints "$2" kubectl logs "deploy/$RELEASE-backup" -c "$1" --tail 3; }

# serving REPLICAS
serving() {
  within 300 prints "^$1/$1\$" \
    kubectl get statefulset "$RELEASE" -o 'jsonpath={.status.readyReplicas}/{.status.replicas}' &&
    within 60 client endpoint health --cluster
}
rolled_out() { kubectl rollout status --timeout=10m "statefulset/$RELEASE" && serving 3; }

# archived ARCHIVE: stops the writer, and waits until the archive has every write. It sets `revision`.
archived() {
  stop_writes
  revision=$(client put archived yes -w json | jq -e .header.revision) && within 240 archive_reaches "$1"
}
archive_reaches() { in_backup sinew backup list "$1" -w json | jq -e ".ranges[-1].to.revision >= $revision"; }

# secret_file SECRET KEY: copies the key into a file of that name.
secret_file() { kubectl get secret "$1" -o json | jq -er ".data[\"$2\"] | @base64d" >"$2"; }

# With a static key and an endpoint, the pods contact nothing else.
start_bucket() {
  mkdir -p state/minio/backups
  MINIO_ROOT_USER=tester MINIO_ROOT_PASSWORD=test-secret MINIO_UPDATE=off MINIO_BROWSER=off \
    daemon minio minio server state/minio --quiet --address "$NODE:9000"
  kubectl create secret generic sinew-bucket \
    --from-literal=AWS_{ACCESS_KEY_ID=tester,SECRET_ACCESS_KEY=test-secret,"ENDPOINT_URL=http://$NODE:9000"}
}

# while_requesting URL COMMAND...: sends a put without credentials on 20 new connections per second during the
# command. The file `responses` has the HTTP status of each, or 000, its duration in seconds, and curl's exit code.
while_requesting() {
  local result requester
  : >responses
  curl --silent --insecure --http1.1 --max-time 5 --rate 20/s --header 'Connection: close' --data '{"key": "YQ=="}' \
    --write-out '%{stderr}%{http_code} %{time_total} %{exitcode}\n' "$1/v3/kv/put#[1-20000]" \
    >/dev/null 2>responses &
  requester=$!
  "${@:2}"
  result=$?
  kill $requester
  cut -c 1-3 responses | sort | uniq -c
  return $result
}
