#!/bin/sh
# entrypoint.sh DATA_DIR [ARGUMENT...]: passes the arguments to sinew. Without any, it runs a single node.
#
# The defaults of that node are ETCD_ variables, which have the lowest precedence. Flags would override the variables of
# the container, and ENV in the Dockerfile would also apply to commands with arguments.
set -eu

default_data_dir=$1
shift
if [ $# -gt 0 ]; then
    exec sinew "$@"
fi

if [ -z "${SINEW_CONFIG_FILE:-${ETCD_CONFIG_FILE:-}}" ]; then
    export ETCD_DATA_DIR="${ETCD_DATA_DIR:-$default_data_dir}"
    export ETCD_LISTEN_CLIENT_URLS="${ETCD_LISTEN_CLIENT_URLS:-http://0.0.0.0:2379}"
    export ETCD_ADVERTISE_CLIENT_URLS="${ETCD_ADVERTISE_CLIENT_URLS:-http://127.0.0.1:2379}"
    data_dir=${SINEW_DATA_DIR:-$ETCD_DATA_DIR}
    if [ -e "$default_data_dir/IDENTITY" ] && [ ! -e "$data_dir/IDENTITY" ]; then
        echo "Error: the data directory $data_dir has no store, but $default_data_dir has one:" \
            "move it there, or unset SINEW_DATA_DIR and ETCD_DATA_DIR" >&2
        exit 2
    fi
fi
exec sinew serve
