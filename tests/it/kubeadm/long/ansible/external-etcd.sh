#!/usr/bin/env bash
# Starts etcd on the machine cp1 as Kubespray does by default: as a service, with certificates that belong to its own user.
set -euo pipefail

tar -xOf /usr/share/kubeadm/image.tar layer.tar | tar -x -C /usr/local ./bin/etcd ./bin/etcdctl
useradd --system etcd
install -d -o etcd -m 0700 /etc/ssl/etcd/ssl /var/lib/etcd
cd /etc/ssl/etcd/ssl

new_certificate=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc)
"${new_certificate[@]}" -subj /CN=etcd-ca -keyout ca-key.pem -out ca.pem
for name in member-cp1 node-cp1; do
    "${new_certificate[@]}" -subj "/CN=etcd-$name" -keyout "$name-key.pem" -out "$name.pem" \
        -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:10.9.0.11
done
chown etcd ./*

systemd-run --unit=etcd --uid=etcd --same-dir --service-type=notify /usr/local/bin/etcd --data-dir=/var/lib/etcd \
    --listen-client-urls=https://10.9.0.11:2379 --advertise-client-urls=https://10.9.0.11:2379 \
    --cert-file=member-cp1.pem --key-file=member-cp1-key.pem --client-cert-auth --trusted-ca-file=ca.pem
