#!/usr/bin/env bash
# second_node.sh BINARY SCRATCH ADDRESS: another machine, in a sandbox inside that of stacked.sh. It has its own
# containerd and kubelet. Its caller supplies the interface eth0, and runs kubeadm in its namespaces.
. "$(dirname "$0")/sandbox.sh"
. "$HERE/cluster.sh"

connect() { within 60 ip link set eth0 up && ip address add "$1/24" dev eth0 && ip route add default via $NODE; }

hostname second
echo "$1 second" >>/etc/hosts
echo 1 >/proc/sys/net/ipv4/ip_forward
require network connect "$1"
require containerd start_containerd "$SCRATCH"/archives/{busybox,kube-*,store/sinew}.tar
daemon kubelet run_kubelet "$1"
sleep infinity
