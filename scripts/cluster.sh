#!/usr/bin/env bash
# Run a command beside a real Kubernetes cluster with four nodes, and remove the cluster afterwards.
# Usage: cluster.sh BIN COMMAND..., with the folder of the tests' python. `make cluster` calls it.
#
#   192.0.2.1       the control plane, and COMMAND, which has no route to pods or Services
#   192.0.2.11-14   the nodes, each with its own namespaces, containerd, kubelet and kube-proxy
#   10.88.N.0/24       the pods of node N
#
# The cluster lives in private namespaces and control groups, and changes no setting of the host.
# It has the image and the address of examples/deploy/kubernetes/kustomization.yaml.
# The image's /models is the folder $DRLCTL_TEST_CLUSTER/models, which COMMAND fills.
set -euo pipefail

NODES=(1 2 3 4)
CONTROLLERS=(blkio cpu cpuacct cpuset devices freezer memory pids systemd)
PACKAGES="busybox-static containerd containernetworking-plugins iproute2 iptables openssl runc"
script=$(realpath "$0")
project=$(dirname "$(dirname "$script")")

fail() {
  echo "error: $*" >&2
  exit 1
}

retry() {
  local until_s=$((SECONDS + 180))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < until_s)) || fail "'$*' did not succeed:$(tail -n 5 "$DRLCTL_TEST_CLUSTER"/*.log)"
    sleep 1
  done
}

# ------------------------------------------------------------ on the host

install_tools() {
  [[ $EUID == 0 ]] || fail "the cluster needs root, got the user $EUID; use sudo"
  for kind in "${CONTROLLERS[@]}"; do
    grep -qE "^[0-9]+:(name=)?$kind:" /proc/self/cgroup ||
      fail "the cluster needs cgroup v1 with a separate hierarchy for $kind; use another host"
  done
  for program in busybox containerd ip iptables openssl runc /usr/lib/cni/portmap; do
    command -v $program >/dev/null || fail "$program is missing; run: apt-get install $PACKAGES"
  done

  local tools=${DRLCTL_TEST_KUBERNETES:-$project/.venv/kubernetes}
  if [[ ! -x $tools/bin/kubelet ]]; then
    command -v micromamba >/dev/null || fail "micromamba is missing; install it for conda-forge"
    micromamba create --quiet --yes --prefix "$tools" --channel conda-forge \
      etcd kubernetes-{client,node,server}=1.34
  fi
  PATH=$tools/bin:$PATH
}

run_isolated() {
  DRLCTL_TEST_CLUSTER=$(mktemp -d)
  export DRLCTL_TEST_CLUSTER
  groups=()
  trap clean_up EXIT

  for kind in "${CONTROLLERS[@]}"; do
    local parent=/sys/fs/cgroup/$kind$(sed -nE "s/^[0-9]+:(name=)?$kind://p" /proc/self/cgroup)
    local group=$parent/drlctl-cluster-$$
    mkdir "$group"
    groups+=("$group")
    if [[ $kind == cpuset ]]; then
      cat "$parent/cpuset.cpus" >"$group/cpuset.cpus"
      cat "$parent/cpuset.mems" >"$group/cpuset.mems"
    fi
  done

  (
    for group in "${groups[@]}"; do
      echo $BASHPID >"$group/cgroup.procs"
    done
    # When the first process of a PID namespace ends, the kernel kills all others.
    exec unshare --cgroup --ipc --mount --net --pid --fork --kill-child --mount-proc \
      "$script" --cluster "$@"
  )
}

clean_up() {
  for group in "${groups[@]}"; do
    retry find "$group" -depth -type d -delete
  done
  rm -rf "$DRLCTL_TEST_CLUSTER"
}

# ------------------------------------------------------------ in the cluster's namespaces

isolate_kernel() {
  mount -t tmpfs none /run
  umount --recursive /sys/fs/cgroup
  mount -t tmpfs none /sys/fs/cgroup
  for kind in "${CONTROLLERS[@]}"; do
    mkdir "/sys/fs/cgroup/$kind"
    mount -t cgroup -o "${kind/systemd/none,name=systemd}" none "/sys/fs/cgroup/$kind"
  done

  # A kubelet would change these settings of the host, unless it reads the values that it wants.
  while read -r name value; do
    echo "$value" >"${name##*/}.sysctl"
    mount --bind "${name##*/}.sysctl" "/proc/sys/$name"
  done <<END
kernel/keys/root_maxbytes 25000000
kernel/keys/root_maxkeys 1000000
kernel/panic 10
kernel/panic_on_oops 1
vm/overcommit_memory 1
vm/panic_on_oom 0
END
}

make_network() {
  ip link set lo up
  ip link add lan address 02:00:00:00:77:01 up type bridge
  ip address add 192.0.2.1/24 dev lan

  for node in "${NODES[@]}"; do
    ip netns add "node$node"
    ip link add "node$node" master lan up type veth peer eth0 netns "node$node"
    ip -n "node$node" link set lo up
    ip -n "node$node" link set eth0 up
    ip -n "node$node" address add "192.0.2.1$node/24" dev eth0
    ip -n "node$node" route add default via 192.0.2.1
    for other in "${NODES[@]/$node/}"; do
      [[ -z $other ]] || ip -n "node$node" route add "10.88.$other.0/24" via "192.0.2.1$other"
    done
  done
}

# Write NAME.tar, an image with BusyBox. Usage: make_image NAME TAG CONFIG
make_image() {
  mkdir -p "$1/root"
  cp "$(command -v busybox)" "$1/root"
  ln -s usr/bin usr/lib usr/lib64 "$1/root"
  tar -C "$1/root" -cf "$1/layer.tar" .

  local digest=$(sha256sum "$1/layer.tar" | cut -d ' ' -f 1)
  cat >"$1/config.json" <<END
{"os": "linux", "architecture": "$(dpkg --print-architecture)", "config": $3,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]}}
END
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$2\"], \"Layers\": [\"layer.tar\"]}]" \
    >"$1/manifest.json"
  tar -C "$1" -cf "$1.tar" config.json layer.tar manifest.json
}

# There is no registry with a base image. So the image has only the Dockerfile's settings, and
# containerd mounts the host's Python and this working tree into each container.
make_images() {
  make_image pause localhost/pause:1 '{"Entrypoint": ["/busybox", "sleep", "86400"]}'
  make_image drlctl registry.example.com/drlctl:1 '{
    "Entrypoint": ["drlctl"], "User": "10001", "WorkingDir": "/var/lib/drlctl",
    "Env": ["PATH=/launcher", "HOME=/var/lib/drlctl", "PYTHONPATH=/models:/src"]}'

  mkdir -m 755 launcher models
  printf '#!/bin/sh\nexec /opt/drlctl/bin/python -m drlctl "$@"\n' >launcher/drlctl
  chmod 755 launcher/drlctl
  ctr oci spec | "$1/python" -c '
import json, os, sys
spec = json.load(sys.stdin)
folders = {
    "/usr": "/usr", sys.base_prefix: sys.base_prefix, "/opt/drlctl": sys.prefix,
    "/src": sys.argv[1], "/launcher": "launcher", "/models": "models",
}
for inside, outside in folders.items():
    source = os.path.abspath(outside)
    spec["mounts"].append(dict(destination=inside, source=source, options=["rbind", "ro"]))
del spec["process"]["rlimits"]
json.dump(spec, sys.stdout)' "$project" >container.json
}

start_control_plane() {
  local token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2048
  export KUBECONFIG=$PWD/kubeconfig KUBECACHEDIR=$PWD/cache
  cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
users: [{name: test, user: {token: "$token"}}]
clusters:
  - {name: test, cluster: {server: "https://192.0.2.1:6443", insecure-skip-tls-verify: true}}
END

  etcd --data-dir /run/etcd &>etcd.log &
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.1 \
    --cert-dir certificates --token-auth-file tokens.csv --service-cluster-ip-range 10.89.0.0/24 \
    --service-account-issuer test --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP &>apiserver.log &
  retry kubectl get namespace default

  local options=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
  kube-controller-manager "${options[@]}" --flex-volume-plugin-dir plugins &>manager.log &
  kube-scheduler "${options[@]}" &>scheduler.log &
}

add_volume() {
  install -d -o 10001 volume
  kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: state}
spec: {capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: $PWD/volume}}
END
}

run_cluster() {
  local bin=$1
  shift
  cd "$DRLCTL_TEST_CLUSTER"
  isolate_kernel
  make_network
  make_images "$bin"
  start_control_plane

  for node in "${NODES[@]}"; do
    nsenter --net="/run/netns/node$node" unshare --mount --uts "$script" --node "$node" \
      &>"node$node.log" &
  done
  for node in "${NODES[@]}"; do
    retry kubectl wait "node/node$node" --for condition=Ready --timeout 5s
  done
  retry kubectl get serviceaccount default
  add_volume

  cd "$project"
  "$@"
}

# ------------------------------------------------------------ in a node's namespaces

run_node() {
  local node=$1
  hostname "node$node"
  echo 1 >/proc/sys/net/ipv4/ip_forward
  for folder in /run /var/lib /var/log; do
    mount -t tmpfs none $folder
  done
  mount --make-rshared /

  mkdir /run/cni
  cat >/run/cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "ptp",
   "ipam": {"type": "host-local", "subnet": "10.88.$node.0/24", "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
  cat >/run/containerd.toml <<END
version = 2
root = "$PWD/node$node"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/run/cni"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "$PWD/container.json"
END
  cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false  # the nodes share one hierarchy, and would delete each other's groups
enforceNodeAllocatable: []
evictionHard: {memory.available: 1Mi}
failSwapOn: false
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
oomScoreAdj: 0
protectKernelDefaults: true
resolvConf: ""
volumePluginDir: /run/plugins
END

  containerd --config /run/containerd.toml &
  retry ctr --namespace k8s.io images import pause.tar
  ctr --namespace k8s.io images import drlctl.tar
  kubelet --kubeconfig kubeconfig --config /run/kubelet.yaml --node-ip "192.0.2.1$node" \
    --root-dir "$PWD/kubelet$node" &
  kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0 --oom-score-adj 0
}

case $1 in
  --cluster) run_cluster "${@:2}" ;;
  --node) run_node "$2" ;;
  *)
    install_tools
    run_isolated "$(realpath "$1")" "${@:2}"
    ;;
esac
