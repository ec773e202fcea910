#!/usr/bin/env bash
# Runs on a machine, and configures it like a cloud image: at the next boot, cloud-init applies /root/user-data.
# cloud-init must already be installed in /usr.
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

# The machines fail kubeadm's preflight checks, and lack the images for its add-ons. This wrapper skips both, so that
# the tests can use the user data unmodified.
echo 'KUBELET_EXTRA_ARGS="--cgroup-driver=cgroupfs --fail-cgroupv1=false"' >/etc/default/kubelet
cat >/usr/local/sbin/kubeadm <<'END'
#!/bin/sh
[ "$1" != init ] || set -- "$@" --skip-phases=addon
exec /usr/bin/kubeadm "$@" --ignore-preflight-errors=all
END
chmod +x /usr/local/sbin/kubeadm
