#!/usr/bin/env bash
# Turns the machine on which it runs into a cloud image. The next boot runs /root/user-data with cloud-init, whose files
# must already be in /usr.
set -euo pipefail

mkdir -p /etc/cloud
cat >/etc/cloud/cloud.cfg <<'END'
datasource_list: [NoCloud]
network: { config: disabled }
cloud_init_modules: [bootcmd, write-files]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts-user]
system_info: { distro: debian }
log_basic: false
output: { all: ">> /var/log/cloud-init-output.log" }
END
install -D -m 0600 /root/user-data /var/lib/cloud/seed/nocloud/user-data
echo "instance-id: $(hostname)" >/var/lib/cloud/seed/nocloud/meta-data
systemctl --quiet enable cloud-init-local cloud-init cloud-config cloud-final

# These machines fail kubeadm's preflight checks, and have no images for its add-ons. The image makes up for that, so that
# the user data can stay as it is.
echo 'KUBELET_EXTRA_ARGS="--cgroup-driver=cgroupfs --fail-cgroupv1=false"' >/etc/default/kubelet
cat >/usr/local/sbin/kubeadm <<'END'
#!/bin/sh
[ "$1" != init ] || set -- "$@" --skip-phases=addon
exec /usr/bin/kubeadm "$@" --ignore-preflight-errors=all
END
chmod +x /usr/local/sbin/kubeadm
