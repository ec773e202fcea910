#!/usr/bin/env bash
# Encrypts a Secret in a temporary kind cluster, stops Vault, restarts kube-apiserver, and reads the Secret.
#
# You need Docker 26 or later, and kind. In a checkout on Linux with Rust and a C compiler, this command builds the
# daemon, and needs no image of it:
#
#   config/examples/kind/try.sh
#
# To use an image instead, as you must on macOS, you need only the `config` directory:
#
#   IMAGE=registry.example/vault-kms-proxy:0.5.0 bash config/examples/kind/try.sh
#
# The script does not use your kubeconfig. When it ends, it deletes its cluster and its Vault. Only the build, the
# downloaded images and the Docker network `kind` remain. For a real cluster, follow docs/get-started/static-pod.md.
set -euo pipefail

readonly VAULT_IMAGE=hashicorp/vault:1.21.4
readonly VAULT_URL=https://127.0.0.1:8200
readonly PASSWORD=correct-horse-battery
readonly ENCRYPTED_PREFIX=k8s:enc:kms:v2:vault-v2:
readonly WAIT_SECONDS=180

config=$(CDPATH='' cd "$(dirname "$0")/../.." && pwd)
# The random name keeps the script away from your own clusters and containers.
cluster=kms-trial-$(od -An -N6 -tx1 /dev/urandom | tr -d ' \n')
node=$cluster-control-plane
vault=$cluster-vault
# An image that was pulled by its digest has no tag under which the node could import it.
tagged_image=localhost/vault-kms-proxy:$cluster

fail() {
    echo "error: $*" >&2
    exit 1
}

on_node() {
    docker exec "$node" "$@"
}

# Writes the standard input to the file $1 on the node. The file belongs to root, like the daemon's process.
write_on_node() {
    docker exec --interactive "$node" install -D -m 0600 /dev/stdin "$1"
}

kubectl() {
    on_node kubectl --kubeconfig=/etc/kubernetes/admin.conf --request-timeout=20s "$@"
}

# Repeats a command until it succeeds. $1 describes the state that the command checks.
wait_until() {
    local state=$1 deadline=$((SECONDS + WAIT_SECONDS))
    shift
    echo "Waiting until $state ..."
    until "$@" >attempt.log 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out while waiting until $state. $(cat attempt.log)"
        sleep 2
    done
}

outage_protection_is_ready() {
    on_node curl --silent --noproxy '*' --max-time 5 http://127.0.0.1:9480/readyz |
        grep 'outage protection prod-1: ready'
}

# Succeeds if kube-apiserver is ready, and has a KMS provider.
apiserver_is_ready() {
    kubectl get --raw '/readyz?verbose' | grep 'kms-providers ok'
}

# Creates an image with a debug build and the libraries that it loads. `.ci/package image` takes much longer, and works
# only on Debian and Ubuntu.
build_image() (
    echo '== Build vault-kms-proxy'
    cd "$config/.."
    if [ "$(uname)" != Linux ] || [ ! -f Cargo.toml ] || ! command -v cargo >/dev/null; then
        fail 'building needs Linux, cargo and a checkout of the repository. To use an image instead, set IMAGE.'
    fi
    binary=$(cargo build --locked --bin vault-kms-proxy --message-format=json-render-diagnostics |
        sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
    install -D "$binary" "$work/root/usr/bin/vault-kms-proxy"
    ldd "$binary" | grep -o '/[^ ]*' | while read -r library; do
        install -D "$library" "$work/root$library"
    done
    tar --create --owner=0 --group=0 --directory "$work/root" . | docker import - "$tagged_image"
)

pull_image() {
    docker image inspect "$IMAGE" >/dev/null 2>&1 || docker pull "$IMAGE" || fail "cannot pull $IMAGE."
    docker tag "$IMAGE" "$tagged_image"
}

create_cluster() {
    echo '== Create the cluster'
    kind create cluster --name "$cluster" --config "$config/examples/kind/kind.yaml"
    echo 'That context is in a temporary kubeconfig. Your own kubeconfig has not changed.'
    # `kind load` fails if Docker has pulled only one platform of a multi-platform image.
    docker save "$tagged_image" | docker exec --interactive "$node" ctr --namespace k8s.io images import --no-unpack -
}

start_vault() {
    echo '== Start Vault'
    # Vault runs outside the cluster, but listens on the node's loopback address, so only the node can reach it.
    docker run --detach --name "$vault" --network "container:$node" --cap-add IPC_LOCK --entrypoint vault \
        --env VAULT_ADDR=$VAULT_URL --env VAULT_CACERT=/tmp/vault-ca.pem --env VAULT_TOKEN=root \
        $VAULT_IMAGE server -dev-tls -dev-tls-cert-dir=/tmp -dev-root-token-id=root -dev-no-store-token
    printf '#!/bin/sh\nexec docker exec --interactive %s vault "$@"\n' "$vault" >vault-cli
    chmod +x vault-cli
    wait_until 'Vault is ready' docker exec "$vault" vault token lookup
    docker exec "$vault" cat /tmp/vault-ca.pem >ca.pem
    VAULT=./vault-cli VAULT_CACERT=ca.pem bash "$config/vault.sh" setup prod-1 </dev/null
}

start_daemon() {
    echo '== Start vault-kms-proxy as a static pod'
    local known_keys
    known_keys=$(grep '^knownKeys:' prod-1/vault-plugin.yaml)
    write_on_node /etc/vault-kms-proxy/ca.pem <prod-1/ca.pem
    write_on_node /etc/vault-kms-proxy/secret-id <prod-1/secret-id
    sed -e "s|https://vault.example:8200|$VAULT_URL|" -e "s|^knownKeys:.*|$known_keys|" \
        "$config/examples/static-pod/vault-plugin.yaml" |
        write_on_node /etc/vault-kms-proxy/vault-plugin.yaml
    sed "s|image: .*|image: $tagged_image|" "$config/examples/static-pod/static-pod.yaml" |
        write_on_node /etc/kubernetes/manifests/vault-kms-proxy.yaml
    wait_until 'outage protection is ready' outage_protection_is_ready
}

enable_encryption() {
    echo '== Enable encryption at rest'
    local encryption=/etc/kubernetes/encryption/config.yaml manifest=/etc/kubernetes/manifests/kube-apiserver.yaml
    # This file includes the `identity` provider, because kubeadm has already stored an unencrypted Secret.
    write_on_node $encryption <"$config/kubernetes/encryption-2-write.yaml"
    on_node sed \
        -e "/^    - kube-apiserver$/a\\    - --encryption-provider-config=$encryption" \
        -e "/^    - kube-apiserver$/a\\    - --encryption-provider-config-automatic-reload=true" \
        $manifest >kube-apiserver.yaml
    write_on_node $manifest <kube-apiserver.yaml
    wait_until 'kube-apiserver uses the KMS provider' apiserver_is_ready
}

create_secret() {
    echo '== Create a Secret, and look at it in etcd'
    local pki=/etc/kubernetes/pki/etcd
    local etcdctl=(kubectl --namespace kube-system exec "etcd-$node" --
        etcdctl "--cacert=$pki/ca.crt" "--cert=$pki/server.crt" "--key=$pki/server.key")
    kubectl create secret generic trial --from-literal=password=$PASSWORD
    wait_until "etcd's pod accepts commands" "${etcdctl[@]}" endpoint health
    "${etcdctl[@]}" get /registry/secrets/default/trial --print-value-only >stored
    if LC_ALL=C grep -aq $PASSWORD stored; then
        fail 'the password is readable in etcd.'
    fi
    LC_ALL=C grep -aq "^$ENCRYPTED_PREFIX" stored || fail "the value in etcd lacks the prefix $ENCRYPTED_PREFIX"
    echo "The value in etcd begins with $ENCRYPTED_PREFIX and does not contain the password."
}

stop_vault() {
    echo '== Stop Vault'
    local status=0
    docker stop "$vault"
    on_node curl --silent --noproxy '*' --max-time 5 $VAULT_URL || status=$?
    # curl exits with 7 if it cannot connect.
    [ $status = 7 ] || fail "Vault may still be running, because curl exited with $status instead of 7."
    echo 'Vault no longer accepts connections.'
}

restart_apiserver() {
    echo '== Restart kube-apiserver, which empties its caches'
    local old_pid new_pid
    old_pid=$(on_node pgrep --exact kube-apiserver)
    on_node kill -KILL "$old_pid"
    wait_until 'the old process has exited' on_node test ! -e "/proc/$old_pid"
    wait_until 'kube-apiserver is ready' apiserver_is_ready
    new_pid=$(on_node pgrep --exact kube-apiserver)
    echo "The process ID of kube-apiserver changed from $old_pid to $new_pid."
}

read_secret() {
    echo '== Read the Secret'
    local password
    password=$(kubectl get secret trial --output 'go-template={{.data.password | base64decode}}')
    [ "$password" = $PASSWORD ] || fail "kube-apiserver returned the wrong password '$password'."
    echo "Read the Secret while Vault is down: password=$password"
}

clean_up() {
    local status=$?
    set +e
    if [ $status != 0 ]; then
        echo '== The trial failed. These are the last lines of the logs'
        docker logs --tail 20 "$vault"
        on_node sh -c 'cd /var/log/containers && tail -n 20 vault-kms-proxy-* kube-apiserver-*'
        on_node journalctl --unit kubelet --lines 20
    fi
    echo '== Clean up'
    docker rm --force --volumes "$vault"
    kind delete cluster --name "$cluster"
    docker rmi "$tagged_image"
    rm -rf "$work"
    exit $status
}

for program in docker kind; do
    command -v $program >/dev/null || fail "$program is not on PATH."
done
docker info >/dev/null || fail 'Docker is not running, or this user cannot connect to it.'

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ -n "${IMAGE:-}" ]; then
    pull_image
else
    build_image
fi

cd "$work"
export KUBECONFIG=$work/kubeconfig
export KIND_EXPERIMENTAL_PROVIDER=docker
trap clean_up EXIT
trap 'exit 1' HUP INT TERM

docker run --rm --entrypoint /usr/bin/vault-kms-proxy "$tagged_image" --version
create_cluster
start_vault
start_daemon
enable_encryption
create_secret
stop_vault
restart_apiserver
read_secret
