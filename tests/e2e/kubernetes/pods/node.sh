#!/usr/bin/env bash
# A real Kubernetes of one node, with pods, Services, DNS and volumes, from Debian's and conda-forge's packages. Needs root,
# micromamba, debootstrap, `apt-get update`, and cgroups of version 1.
#
#   node.sh install DIR              download the programs and a minimal Debian into DIR
#   node.sh build DIR                build the Containerfile on that Debian, as localhost/raftd:test, into DIR/test.tar
#   node.sh build DIR TAG SOURCE ... the same for another tag and checkout, with more flags for buildah
#   node.sh up DIR [--bare]          start an empty cluster that has this image; with --bare only containerd, for kubeadm
#   node.sh in DIR COMMAND...        run kubectl, helm, ctr or anything else on the node
#   node.sh down DIR                 end everything, and delete the cluster's state
#
# The node has its own network (no route out), processes, mounts and cgroups. Its cgroups lie below the caller's, so the
# caller's limits hold. The machine's kernel settings are read-only for it. It cannot pull images.
set -euo pipefail
verb=${1:?usage: node.sh install|build|up|in|down DIR}; dir=$(realpath -m "${2:?which folder?}"); self=$(realpath "$0")
state=$dir/state node=10.244.0.1 group=pods-$(cksum <<<"$dir" | cut -d' ' -f1)
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids)
tools=(PATH="$dir/conda/bin:$dir/node/usr/bin:$dir/node/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin" HOME="$state"
       LD_LIBRARY_PATH="$dir/node/usr/lib/$(uname -m)-linux-gnu" KUBECONFIG=/etc/kubernetes/super-admin.conf CONTAINERD_NAMESPACE=k8s.io)

retry() { local end=$((SECONDS + 180)); until "$@" >/dev/null 2>&1; do ((SECONDS < end)) || { echo "gave up: $*" >&2; return 1; }; sleep 0.5; done; }
appears() { retry test -s "$state/first"; until [[ -e $state/log/$1 ]]; do first >/dev/null; sleep 0.2; done; }

unpack() {  # FOLDER PACKAGE...: the packages, and those of their dependencies that this machine lacks
  local cache; cache=$(mktemp -d -p "$dir"); mkdir -p "$cache/partial" "$1"
  apt-get -qq --yes --download-only --reinstall --no-install-recommends -o "Dir::Cache::archives=$cache" \
    -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o Debug::NoLocking=1 -o APT::Sandbox::User=root install "${@:2}"
  for deb in "$cache"/*.deb; do dpkg -x "$deb" "$1"; done; rm -r "$cache"
}

install() {
  mkdir -p "$dir"
  [[ -x $dir/conda/bin/kubelet ]] || micromamba create --quiet --yes --prefix "$dir/conda" --override-channels --channel conda-forge \
    kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm coredns etcd >/dev/null
  [[ -x $dir/node/usr/bin/containerd ]] || unpack "$dir/node" buildah containerd runc containernetworking-plugins nftables catatonit
  [[ -d $dir/base ]] || bootstrap
}

bootstrap() {  # This machine's Debian release, with its mirror and the CAs that it trusts.
  local mirror release new=$dir/base.new
  # shellcheck disable=SC2016  # apt expands it
  read -r mirror release < <(apt-get indextargets --format '$(REPO_URI) $(CODENAME)' 'Label: Debian')
  rm -rf --one-file-system "$new"
  unshare --mount debootstrap --variant=minbase "$release" "$new" "$mirror" >"$dir/debootstrap.log"
  rm -r "$new"/var/cache/apt/archives/*.deb "$new"/usr/share/{doc,locale}/*
  echo force-unsafe-io >"$new/etc/dpkg/dpkg.cfg.d/speed"
  local trusted=/usr/local/share/ca-certificates/host.crt  # the package ca-certificates adds it to the system's
  mkdir -p "$new${trusted%/*}"; cp /etc/ssl/certs/ca-certificates.crt "$new$trusted"
  printf '[global]\ncert = %s\n' "$trusted" >"$new/etc/pip.conf"
  mv "$new" "$dir/base"
}

builder() { env "${tools[@]}" HOME="$dir" buildah --root "$dir/images" --runroot "$dir/images.run" --storage-driver overlay "$@"; }

build_here() {  # Runs in a mount namespace of its own. Unchanged steps come from the cache.
  local tag=${1:-test} source policy=--signature-policy=$dir/policy.json container; source=$(realpath "${2:-${self%/*}/../../../..}")
  echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$dir/policy.json"  # all images are local
  # buildah starts itself again without LD_LIBRARY_PATH.
  ldconfig -X -C "$dir/ld.so.cache" "$dir/node/usr/lib/$(uname -m)-linux-gnu"; mount --bind "$dir/ld.so.cache" /etc/ld.so.cache
  if ! builder inspect --type image localhost/base &>/dev/null; then
    container=$(builder from "$policy" scratch)
    builder add --quiet "$container" "$dir/base" /
    builder config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
    builder commit "$policy" --quiet --rm "$container" localhost/base
  fi
  builder build "$policy" --isolation chroot --layers --format docker --pull-never --build-arg BASE=localhost/base \
    "${@:3}" --tag "localhost/raftd:$tag" --file "$source/deploy/container/Containerfile" "$source"
  rm -f "$dir/$tag.tar"; builder push "$policy" --quiet "localhost/raftd:$tag" "docker-archive:$dir/$tag.tar:localhost/raftd:$tag"
}

load() {  # NAME CONFIG FOLDER...: an image with the folders as its layers
  local work layers=() sums=(); work=$(mktemp -d -p "$state")
  for folder in "${@:3}"; do
    tar -C "$folder" -cf "$work/${#layers[@]}.tar" .; sums+=("\"sha256:$(sha256sum <"$work/${#layers[@]}.tar" | cut -d' ' -f1)\"")
    layers+=("\"${#layers[@]}.tar\"")
  done
  echo "{\"os\":\"linux\",\"architecture\":\"$(dpkg --print-architecture)\",\"config\":$2,\"rootfs\":{\"type\":\"layers\",\"diff_ids\":[$(IFS=,; echo "${sums[*]}")]}}" >"$work/config.json"
  echo "[{\"Config\":\"config.json\",\"RepoTags\":[\"localhost/$1\"],\"Layers\":[$(IFS=,; echo "${layers[*]}")]}]" >"$work/manifest.json"
  tar -C "$work" -c . | inside ctr images import - >/dev/null; rm -r "$work"
}

control_plane_images() {  # What kubeadm would pull, for imageRepository: localhost.
  local programs=(kube-apiserver kube-controller-manager kube-scheduler) version name
  mkdir -p "$state/programs/usr/local/bin"; version=$("$dir/conda/bin/kubeadm" version -o short | cut -d- -f1)
  for name in "${programs[@]}"; do ln "$dir/conda/bin/$name" "$state/programs/usr/local/bin/"; done
  load control-plane:1 '{"Env":["PATH=/usr/local/bin"]}' "$dir/base" "$state/programs"
  for name in "${programs[@]}"; do inside ctr images tag localhost/control-plane:1 "localhost/$name:$version" >/dev/null; done
}

first() { local pid began; read -r pid began 2>/dev/null <"$state/first" && [[ $(cut -d' ' -f22 "/proc/$pid/stat" 2>/dev/null) == "$began" ]] && echo "$pid"; }
inside() { local pid; pid=$(first) || { echo "the cluster is not up" >&2; return 1; }; nsenter --target "$pid" --net --mount --pid --uts --ipc --wdns="$PWD" env -i "${tools[@]}" "$@"; }

isolate() {  # Enters new cgroups below the present ones, then new namespaces.
  for name in "${controllers[@]}"; do
    local parent; parent=/sys/fs/cgroup/$name$(awk -F: -v name="$name" '$2 == name { print $3 }' /proc/self/cgroup)
    mkdir "$parent/$group"; echo "$parent/$group" >>"$state/cgroups"
    [[ $name == cpuset ]] && for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$parent/$group/$file"; done
    echo $$ >"$parent/$group/cgroup.procs"
  done
  exec unshare --net --mount --propagation private --pid --uts --ipc --cgroup --kill-child env -i "${tools[@]}" "$self" boot "$dir"
}

boot() {  # The node's first process.
  [[ $$ == 1 ]]
  local stat; read -ra stat </proc/self/stat; echo "${stat[0]} ${stat[21]}" >"$state/first"
  mount -t proc proc /proc
  umount --recursive /sys; mount -t sysfs -o ro sysfs /sys; mount -t tmpfs tmpfs /sys/fs/cgroup
  for name in "${controllers[@]}"; do mkdir "/sys/fs/cgroup/$name"; mount -t cgroup -o "$name" cgroup "/sys/fs/cgroup/$name"; done
  # Only net/ belongs to the namespace. The kubelet insists on six values, so it is shown files that have them.
  for path in /proc/sys/*; do [[ $path == */net ]] || mount --bind -o ro "$path" "$path"; done
  for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_max{keys=1000000,bytes=25000000}; do
    echo "${pair#*=}" >"$state/sysctl.${pair##*/}"; mount --bind "$state/sysctl.${pair##*/}" "/proc/sys/${pair%=*}"
  done
  mount --bind /dev/null /dev/kmsg
  mkdir -p "$state"/{etc,work,lib,log,opt,volumes}; mount -t tmpfs tmpfs /run
  mount -t overlay -o "lowerdir=/etc,upperdir=$state/etc,workdir=$state/work" overlay /etc
  mount --bind "$state/lib" /var/lib; mount --bind "$state/log" /var/log; mount --make-rshared /
  mkdir /var/lib/containerd; mount -t tmpfs tmpfs /var/lib/containerd  # deleting the images' files from a disk takes a minute
  hostname node; rm -f /etc/{hosts,resolv.conf}; printf '127.0.0.1 localhost\n%s node\n' $node >/etc/hosts; echo "nameserver $node" >/etc/resolv.conf
  ip link set lo up; ip link add cni0 address 02:00:00:00:00:01 type bridge; ip address add $node/24 dev cni0; ip link set cni0 up
  ip route add 10.96.0.0/24 dev cni0

  mkdir -p /etc/{cni/net.d,containerd,kubernetes/manifests}
  cat >/etc/cni/net.d/10-pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
EOF
  cat >/etc/containerd/config.toml <<EOF
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true  # Asks for no lower score than it has itself.
  disable_apparmor = true
  cni.bin_dir = "$dir/node/usr/lib/cni"
EOF
  cat >/etc/kubernetes/kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/kubernetes/pki/ca.crt}}
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: ""
staticPodPath: /etc/kubernetes/manifests
syncFrequency: 10s
EOF
  cat >/etc/Corefile <<EOF
.:53 {
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $KUBECONFIG kubernetes-super-admin@kubernetes
    pods insecure
    ttl 30
  }
  cache 30
}
EOF
  containerd >/var/log/containerd.log 2>&1 &
  [[ -e $state/bare ]] || control_plane
  exec catatonit -P
}

control_plane() {
  start() { "$@" >"/var/log/${1##*/}.log" 2>&1 & }
  cat >/etc/kubernetes/kubeadm.yaml <<EOF
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $node}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | cut -d- -f1)
encryptionAlgorithm: ECDSA-P256
networking: {serviceSubnet: 10.96.0.0/24}
EOF
  for phase in certs kubeconfig; do kubeadm init phase $phase all --config /etc/kubernetes/kubeadm.yaml; done
  local pki=/etc/kubernetes/pki
  start etcd --data-dir /var/lib/store --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node --service-cluster-ip-range 10.96.0.0/24 \
    --tls-cert-file $pki/apiserver.crt --tls-private-key-file $pki/apiserver.key --client-ca-file $pki/ca.crt --authorization-mode Node,RBAC \
    --kubelet-client-certificate $pki/apiserver-kubelet-client.crt --kubelet-client-key $pki/apiserver-kubelet-client.key \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file $pki/sa.pub --service-account-signing-key-file $pki/sa.key
  retry kubectl get --raw /readyz
  kubectl create clusterrolebinding admins --clusterrole cluster-admin --group kubeadm:cluster-admins --user kube-apiserver-kubelet-client
  start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file $pki/ca.crt \
    --service-account-private-key-file $pki/sa.key --flex-volume-plugin-dir /var/lib/flex
  start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
  start kubelet --kubeconfig "$KUBECONFIG" --config /etc/kubernetes/kubelet.yaml --node-ip $node --volume-plugin-dir /var/lib/flex
  start kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --conntrack-max-per-core 0 --oom-score-adj 0 --cluster-cidr 10.244.0.0/24
  start coredns -conf /etc/Corefile
}

volumes() {  # A claim takes the next free folder, so deleting a claim loses its data.
  echo '---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
 metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}'
  for n in {1..20}; do
    mkdir "$state/volumes/$n"
    echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume-$n}, spec: {storageClassName: local, capacity: {storage: 100Gi},
 accessModes: [ReadWriteOnce], local: {path: $state/volumes/$n},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}"
  done
}

up() {
  down; mkdir -p "$state/pause"; [[ ${1:-} == --bare ]] && touch "$state/bare"
  trap 'tail "$state/boot.log" >&2; echo "see $state/log, and then call: node.sh down" >&2' EXIT
  setsid --fork "$self" isolate "$dir" >"$state/boot.log" 2>&1 </dev/null
  appears containerd.log; retry inside ctr version
  cp "$dir/node/usr/bin/catatonit" "$state/pause/"; load pause:1 '{"Entrypoint":["/catatonit","-P"],"User":"65535"}' "$state/pause"
  inside ctr images import "$dir/test.tar" >/dev/null
  if [[ -e $state/bare ]]; then
    control_plane_images
  else
    appears coredns.log; volumes | inside kubectl create -f - >/dev/null
    retry inside kubectl wait --for condition=Ready node/node; retry inside kubectl get serviceaccount default
  fi
  trap - EXIT; echo "up after $SECONDS s"
}

down() {  # With the first process, the kernel ends all others, the mounts and the network.
  local pid; if pid=$(first); then kill -KILL "$pid"; fi
  if [[ -e $state/cgroups ]]; then
    while read -r path; do [[ ! -d $path ]] || retry find "$path" -depth -type d -delete; done <"$state/cgroups"
  fi
  rm -rf --one-file-system "$state"
}

case $verb in
  in) inside "${@:3}" ;;
  build) unshare --mount "$self" build_here "$dir" "${@:3}" ;;
  install | build_here | up | down | isolate | boot) "$verb" "${@:3}" ;;
  *) echo "unknown: $verb" >&2; exit 2 ;;
esac
