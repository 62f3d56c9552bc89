#!/usr/bin/env bash
# Puts the programs that the tests of Kubernetes and of the chart run into DIR/bin, and changes nothing outside DIR. Programs that are there stay.
#
#   tests/e2e/kubernetes/install.sh DIR && KUBERNETES_PROGRAMS=DIR/bin make test-all
#
# helm, kubeadm, kube-apiserver and kube-controller-manager come from conda-forge, etcd and etcdutl from Debian unstable.
set -euo pipefail

fail() {
    echo "install.sh: $1" >&2
    exit 2
}

install_kubernetes() {
    command -v micromamba >/dev/null ||
        fail 'micromamba is missing; install it (https://mamba.readthedocs.io) to get Kubernetes from conda-forge'
    micromamba create --quiet --yes --root-prefix "$scratch/mamba" --prefix "$scratch/kubernetes" \
        --override-channels --channel conda-forge kubernetes-server kubernetes-helm >/dev/null
    install "$scratch"/kubernetes/bin/{kube-controller-manager,kube-apiserver,kubeadm,helm} "$bin"
}

# Uses this machine's Debian mirror, with package lists of its own: the system never sees unstable.
install_etcd() {
    local mirror
    # shellcheck disable=SC2016  # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 2>/dev/null | sed -n 1p) || true
    [[ $mirror ]] || fail 'apt knows no Debian mirror; run this on Debian, after apt-get update'
    mkdir -p "$scratch"/{lists/partial,sources.list.d}
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror unstable main" >"$scratch/sources.list"
    cat >"$scratch/apt.conf" <<END
Dir::Etc::SourceList "$scratch/sources.list";
Dir::Etc::SourceParts "$scratch/sources.list.d";
Dir::State::Lists "$scratch/lists";
Dir::Cache "$scratch";
APT::Sandbox::User "$(id -un)";
END
    apt-get -qq --config-file "$scratch/apt.conf" update
    (cd "$scratch" && apt-get -qq --config-file apt.conf download etcd-server etcd-client)
    for package in "$scratch"/*.deb; do
        dpkg-deb --extract "$package" "$scratch/etcd"
    done
    install "$scratch"/etcd/usr/bin/{etcdutl,etcd} "$bin"
}

[[ $# -eq 1 && $1 != -* ]] || fail 'give one directory to install into: install.sh DIR'
mkdir -p "$1/bin"
bin=$(cd "$1/bin" && pwd)
scratch=$(mktemp -d "$bin/../download.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
[[ -x $bin/kubeadm && -x $bin/helm ]] || install_kubernetes
[[ -x $bin/etcd ]] || install_etcd
echo "install.sh: $("$bin/kube-apiserver" --version) and $("$bin/etcd" --version | sed -n 1p) are in $bin"
