#!/usr/bin/env bash
# Prepares the directory PROGRAMS for node.sh. It holds the files that a kubeadm control plane node needs in addition
# to Debian.
#
#   install.sh PROGRAMS KUBERNETES ETCD
#
# PROGRAMS must already contain the unpacked Debian packages containerd, runc and busybox-static. KUBERNETES is a
# directory with the binaries of a Kubernetes release, and ETCD is a directory with etcd and etcdctl.
set -euo pipefail
programs=$1 kubernetes=$2 etcd=$3
cd "$programs"

# All containers share one image. Its entrypoint serves as `pause`, and every other container sets `command`.
mkdir -p image/layer/{bin,lib64,tmp,etc,usr/bin}
cp bin/busybox "$kubernetes"/kube-{apiserver,controller-manager,scheduler} "$etcd"/{etcd,etcdctl} image/layer/bin
cp --dereference /lib64/ld-linux-x86-64.so.2 image/layer/lib64
for name in sh cat ls; do ln -s busybox "image/layer/bin/$name"; done
tar --create --owner 0 --group 0 --directory image/layer --file image/layer.tar .
digest=$(sha256sum <image/layer.tar)
cat >image/config.json <<END
{"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:${digest%% *}"]},
 "config": {"Env": ["PATH=/bin"], "Entrypoint": ["busybox", "sleep", "2147483647"]}}
END
version=$("$kubernetes/kubeadm" version --output short)
names=$("$kubernetes/kubeadm" config images list --kubernetes-version "$version")
tags=$(sed 's/.*/"&"/' <<<"$names" | paste -sd,)
echo "[{\"Config\": \"config.json\", \"RepoTags\": [$tags], \"Layers\": [\"layer.tar\"]}]" >image/manifest.json
mkdir -p usr/share/kubeadm
tar --create --directory image --file usr/share/kubeadm/image.tar manifest.json config.json layer.tar

# Set restrict_oom_score_adj, because without CAP_SYS_RESOURCE, runc fails when kubelet lowers an OOM score.
mkdir -p etc/containerd etc/cni/net.d
usr/bin/containerd config default |
    sed "s|sandbox_image = .*|sandbox_image = \"$(grep /pause: <<<"$names")\"|; s|restrict_oom_score_adj = .*|restrict_oom_score_adj = true|" \
        >etc/containerd/config.toml
# A node becomes Ready only if it has a CNI configuration. No pod in the tests uses this network.
echo '{"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "none"}]}' >etc/cni/net.d/none.conflist

# This unit is equivalent to the unit and the drop-in from the kubelet and kubeadm packages.
units=usr/lib/systemd/system
mkdir -p $units/multi-user.target.wants
cat >$units/kubelet.service <<'END'
[Unit]
Description=kubelet: The Kubernetes Node Agent
Wants=network-online.target
After=network-online.target

[Service]
Environment="KUBELET_KUBECONFIG_ARGS=--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf"
Environment="KUBELET_CONFIG_ARGS=--config=/var/lib/kubelet/config.yaml"
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
EnvironmentFile=-/etc/default/kubelet
ExecStart=/usr/bin/kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS
Restart=always
StartLimitInterval=0
RestartSec=10

[Install]
WantedBy=multi-user.target
END
mv lib/systemd/system/containerd.service $units
ln -s ../{containerd,kubelet}.service $units/multi-user.target.wants

cp "$kubernetes"/{kubeadm,kubelet,kubectl} usr/bin
rm -r image bin lib
