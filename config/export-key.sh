#!/usr/bin/env bash
# Exports a Transit key from a snapshot of Vault or OpenBao, through a temporary server that has no
# network. Run it with --help for its usage. "Recover a key version from an old Vault snapshot" in
# docs/incidents/lost-key.md explains when to use it.
#
# Once a restored Vault is unsealed, it revokes expired leases and rotates credentials in every
# system that it can reach. The script therefore runs itself again in new network and PID namespaces,
# and verifies them before it starts the server.
#
# Unseal keys and tokens reach the CLI through pipes and its environment. They never appear in a
# file, on a command line or in the output.
set -euo pipefail
set +o xtrace +o allexport # either would reveal the unseal keys
export LC_ALL=C
umask 077

usage() {
    cat <<'END'
Usage: export-key.sh SNAPSHOT KEY OUTPUT [--require-version NUMBER] [--mount PATH]

Restore the Raft snapshot SNAPSHOT on a temporary server that has no network, and write its Transit key KEY to the new
file OUTPUT, unencrypted. Does not contact your Vault. Does not support auto-unseal.

The script asks for the unseal keys that were valid when the snapshot was taken. If standard input is not a terminal,
it reads them from there, one per line. It keeps its temporary data beside OUTPUT, and removes that data when it exits.

It needs Linux, the commands unshare and ip, and either root or user namespaces.

Options:
  --require-version   Fail unless the key has this version. If the version is archived, make it available in the export.
  --mount             The path of the Transit secrets engine (default: kms)

Environment:
  VAULT                The command to run, in the same release as your servers (default: vault; for OpenBao: bao)
  VAULT_NAMESPACE      The namespace of the key. OpenBao prefers BAO_NAMESPACE.
  VAULT_LICENSE_PATH   The license of Vault Enterprise. VAULT_LICENSE also works. Vault's other variables are ignored.

Exit codes: 0 the export was verified, 1 failure, 64 invalid command line.
END
}

# The first argument with which the script runs itself in the new namespaces.
readonly ISOLATED=--isolated
readonly MANUAL_STEPS='"Export the key manually" in docs/incidents/lost-key.md'
# How long the server may take to start, to restore the snapshot or to become active, in seconds.
readonly SERVER_TIMEOUT=300

# ---- Messages

note() {
    echo "$*" >&2
}

fail() {
    echo "error: $*" >&2
    exit 1
}

fail_usage() {
    echo "error: $*" >&2
    echo "Run export-key.sh --help for usage." >&2
    exit 64
}

# Also prints the server's last errors, because its log is about to be removed. Omits those of audit
# devices and secrets engines, which may quote their data.
fail_with_log() {
    grep -aE '^[Ee]rror |^[^ ]+ \[ERROR\] +(core|storage)' "$directory/log" | tail -n 5 >&2 || true
    fail "$@"
}

# ---- Arguments

parse_arguments() {
    local operands=()
    mount=kms
    required_version=
    while [ $# != 0 ]; do
        case $1 in
            --require-version)
                [[ ${2:-} =~ ^[1-9][0-9]{0,8}$ ]] || fail_usage "$1 takes the number of a key version, such as 1."
                required_version=$2
                shift
                ;;
            --mount)
                [[ ${2:-} =~ ^[[:alnum:]_][[:graph:]]*$ ]] || fail_usage "$1 takes a path, such as transit."
                mount=${2%/}
                shift
                ;;
            -*) fail_usage "'$1' is not an option." ;;
            *) operands+=("$1") ;;
        esac
        shift
    done
    [ ${#operands[@]} = 3 ] || fail_usage 'expected a snapshot, the name of a key, and an output file.'
    snapshot=${operands[0]}
    key_name=${operands[1]}
    output=${operands[2]}
    [[ $key_name =~ ^[[:alnum:]_][[:alnum:]_.-]*$ ]] ||
        fail_usage "'$key_name' is not the name of a key, such as prod-1."
    [[ $output == *[!/] ]] || fail_usage "'$output' is not the name of a file."
    key=$mount/keys/$key_name
}

check_files() {
    [[ -f $snapshot && -r $snapshot ]] || fail "cannot read the snapshot $snapshot."
    [[ ! -e $output && ! -L $output ]] || fail "$output already exists. Choose another name."
    program=$(type -P "${VAULT:-vault}") || fail "cannot find the command ${VAULT:-vault}. For OpenBao, set VAULT=bao."
    [[ $program == /* ]] || program=$PWD/$program
}

# A snapshot is a compressed archive whose file state.bin contains the entries of Vault's storage as
# protocol buffers. The entry with the seal's configuration is unencrypted JSON.
check_snapshot() {
    local entry=$'^\x10core/seal-config\x12.{1,2}[{]"type":"[a-z0-9_-]+' found seal
    found=$(tar -xzO state.bin <"$snapshot" | { grep -aoE "$entry" || true; }) ||
        fail "$snapshot is damaged, or is not a snapshot of Vault's integrated storage."
    seal=${found##*\"}
    [ "${seal:-shamir}" = shamir ] ||
        fail "$snapshot is from a Vault with auto-unseal ($seal), which needs its KMS or HSM. Follow $MANUAL_STEPS."
}

# ---- Isolation

# When the first process of a PID namespace exits, the kernel kills the others, so neither the server
# nor a plugin can outlive the script. If unshare is killed, the script gets a signal to clean up.
run_isolated() {
    local unshare=(unshare --net --pid --fork --kill-child=TERM)
    [ "$EUID" = 0 ] || unshare+=(--map-root-user)
    "${unshare[@]}" true ||
        fail 'cannot isolate the temporary Vault from the network. Run this script as root, outside a container.'
    exec "${unshare[@]}" "$BASH" "$0" "$ISOLATED" "$@"
}

# In a new network namespace, no interface is up or has an address. That includes the loopback
# interface, on which a real Vault or a tunnel could otherwise be listening. The number of interfaces
# proves nothing, because some kernel modules add one to every namespace.
verify_isolation() {
    local interfaces addresses
    interfaces=$(ip -oneline link show up) || fail 'cannot list the network interfaces with ip.'
    addresses=$(ip -oneline address show) || fail 'cannot list the network addresses with ip.'
    [[ -z $interfaces && -z $addresses && $$ = 1 ]] ||
        fail 'this process is not isolated in new network and PID namespaces, so a restored Vault could revoke' \
            "credentials in your real systems. Run the script without $ISOLATED."
}

# ---- The temporary server

directory=
server_pid=

on_exit() {
    local status=$?
    trap '' HUP INT TERM
    if [ -n "$server_pid" ]; then
        kill -KILL "$server_pid" 2>/dev/null || true
        wait "$server_pid" 2>/dev/null || true
    fi
    [ -z "$directory" ] || rm -rf "$directory"
    [ "$status" = 0 ] || status=1
    exit "$status"
}

# Removes the settings for the real Vault, and saves those that select the key's namespace.
reset_environment() {
    local name
    namespace_settings=()
    for name in "${!VAULT_@}" "${!BAO_@}"; do
        case $name in
            VAULT_LICENSE) continue ;;
            VAULT_LICENSE_PATH)
                [[ ${!name} != [!/]* ]] || VAULT_LICENSE_PATH=$PWD/$VAULT_LICENSE_PATH
                continue
                ;;
            VAULT_NAMESPACE | BAO_NAMESPACE) namespace_settings+=("$name=${!name}") ;;
        esac
        unset "$name"
    done
    # With another home directory, the CLI finds neither the user's token nor a token helper.
    export HOME=$directory TMPDIR=$directory
    export VAULT_ADDR=http://127.0.0.1:8200 VAULT_MAX_RETRIES=0 VAULT_CLIENT_TIMEOUT=$SERVER_TIMEOUT
}

cli() {
    "$program" "$@"
}

# Runs the CLI in the key's namespace.
transit() {
    env "${namespace_settings[@]}" "$program" "$@"
}

# Prints the string, number or boolean with the name $1 in the JSON $2.
property() {
    printf '%s\n' "$2" | sed -n "s/^ *\"$1\": //p" | sed -e 's/,$//' -e 's/^"\(.*\)"$/\1/'
}

# Prints the field $1 of the server's status, or nothing if the server does not respond.
server_status() {
    property "$1" "$(cli status -format=json 2>/dev/null)"
}

# Waits until the field $1 of the server's status has the value $2. $3 describes that event.
wait_for_status() {
    local deadline=$((SECONDS + SERVER_TIMEOUT))
    until [ "$(server_status "$1")" = "$2" ]; do
        kill -0 "$server_pid" 2>/dev/null || fail_with_log "the temporary Vault exited before it could $3."
        ! grep -aq 'post-unseal setup failed.*audit' "$directory/log" ||
            fail_with_log "cannot set up the snapshot's audit devices. Make their log files writable on this machine."
        [ "$SECONDS" -lt "$deadline" ] ||
            fail_with_log "the temporary Vault did not $3 within $SERVER_TIMEOUT seconds."
        sleep 0.5
    done
}

# Each server ignores the setting that only the other one knows.
write_server_configuration() {
    cat >"$directory/server.hcl" <<'END'
storage "raft" {
  path                   = "."
  performance_multiplier = 1
}
listener "tcp" {
  address              = "127.0.0.1:8200"
  tls_disable          = true
  max_request_size     = -1
  max_request_duration = "1h"
  http_read_timeout    = "1h"
  disable_unauthed_generate_root_endpoints = false # for OpenBao
}
enable_unauthenticated_access = ["generate-root"] # for Vault 2
api_addr      = "http://127.0.0.1:8200"
cluster_addr  = "https://127.0.0.1:8201"
disable_mlock = true
END
}

start_server() {
    (cd "$directory" && exec "$program" server -config=server.hcl) </dev/null >"$directory/log" 2>&1 &
    server_pid=$!
    wait_for_status sealed true start
}

submit_unseal_key() {
    printf %s "$1" | cli write sys/unseal key=- >/dev/null
}

# Only an unsealed Vault accepts a snapshot, so this first initializes one with throwaway keys.
restore_snapshot() {
    local throwaway
    start_server
    throwaway=$(cli operator init -key-shares=1 -key-threshold=1) ||
        fail_with_log 'cannot initialize the temporary Vault.'
    submit_unseal_key "$(printf '%s\n' "$throwaway" | sed -n 's/^Unseal Key 1: //p')" ||
        fail_with_log 'cannot unseal the empty temporary Vault.'
    wait_for_status is_self true 'become active'
    VAULT_TOKEN=$(printf '%s\n' "$throwaway" | sed -n 's/^Initial Root Token: //p') \
        cli operator raft snapshot restore -force "$snapshot" ||
        fail_with_log "cannot restore $snapshot. It may be damaged."

    # The server seals itself when it finds that its keys do not fit the restored data. It must restart
    # to read the snapshot's seal configuration.
    wait_for_status sealed true 'restore the snapshot'
    kill "$server_pid"
    wait "$server_pid" || true
    start_server
}

# ---- The snapshot's unseal keys

# Reads all keys before it runs another command, during which the terminal would echo a pasted key.
read_unseal_keys() {
    local threshold unseal_key
    threshold=$(server_status t)
    [[ $threshold =~ ^[1-9][0-9]*$ ]] || fail_with_log "$snapshot has no unseal keys. Follow $MANUAL_STEPS."
    unseal_keys=()
    while [ ${#unseal_keys[@]} -lt "$threshold" ]; do
        read -rsp "Unseal key $((${#unseal_keys[@]} + 1)) of $threshold (hidden): " unseal_key ||
            [ -n "$unseal_key" ] ||
            fail "the input ended after ${#unseal_keys[@]} unseal keys, but the snapshot needs $threshold."
        [ ! -t 0 ] || note
        unseal_key=${unseal_key%$'\r'}
        if [ -z "$unseal_key" ]; then
            continue
        elif [[ " ${unseal_keys[*]} " == *" $unseal_key "* ]]; then
            note 'You have already entered this unseal key.'
        else
            unseal_keys+=("$unseal_key")
        fi
    done
}

unseal() {
    local unseal_key advice='Use the unseal keys that were valid when the snapshot was taken.'
    for unseal_key in "${unseal_keys[@]}"; do
        submit_unseal_key "$unseal_key" || fail "the temporary Vault rejected the unseal keys. $advice"
    done
    [ "$(server_status sealed)" = false ] || fail_with_log "the temporary Vault is still sealed. $advice"
    wait_for_status is_self true 'become active'
}

# Prints the token $1, which is the Base64 of its XOR with the one-time password $2. `vault operator
# generate-root -decode` would need the password on its command line.
decode_token() {
    local encoded=$1 position=0 byte mask escape
    while [ $((${#encoded} % 4)) != 0 ]; do
        encoded+='='
    done
    for byte in $(printf %s "$encoded" | base64 -d | od -An -v -tu1); do
        printf -v mask %d "'${2:position:1}"
        printf -v escape '\\x%02x' $((byte ^ mask))
        printf %b "$escape"
        position=$((position + 1))
    done
}

# The token is valid only in the temporary Vault.
generate_root_token() {
    local attempt nonce unseal_key encoded
    local failure='cannot generate a root token in the temporary Vault.'
    attempt=$(cli write -f -format=json sys/generate-root/attempt) || fail_with_log "$failure"
    nonce=$(property nonce "$attempt")
    for unseal_key in "${unseal_keys[@]}"; do
        encoded=$(printf %s "$unseal_key" |
            cli write -field=encoded_token sys/generate-root/update nonce="$nonce" key=-) || fail_with_log "$failure"
    done
    VAULT_TOKEN=$(decode_token "$encoded" "$(property otp "$attempt")")
    export VAULT_TOKEN
}

# ---- The key

# Finds the oldest and the latest version that the export will make available.
select_versions() {
    local properties first_stored
    properties=$(transit read -format=json "$key") ||
        fail "cannot read the key $key in $snapshot. Check its name, --mount and VAULT_NAMESPACE, or use another" \
            'snapshot.'
    oldest_version=$(property min_decryption_version "$properties")
    latest_version=$(property latest_version "$properties")
    first_stored=$(property min_available_version "$properties")
    [ -n "$latest_version" ] || fail "$key is not a Transit key."
    [ -n "$required_version" ] || return 0

    [ "$required_version" -le "$latest_version" ] ||
        fail "the latest version of $key in $snapshot is $latest_version. Use a newer snapshot."
    [ "$required_version" -ge "$first_stored" ] ||
        fail "version $required_version of $key was already trimmed in $snapshot. Use an older snapshot."
    [ "$required_version" -ge "$oldest_version" ] || oldest_version=$required_version
}

# A scheduled rotation would add a version that the real Vault has never had.
export_key() {
    transit write "$key/config" exportable=true allow_plaintext_backup=true auto_rotate_period=0 \
        min_decryption_version="$oldest_version" >/dev/null || fail "cannot make $key exportable."
    transit read -field=backup "$mount/backup/$key_name" >"$directory/export" || fail "cannot export $key."
}

# Imports the export under another name, and checks that it decrypts what the original encrypts.
verify_export() {
    local copy=export-key-$RANDOM$RANDOM plaintext=dGVzdA== version ciphertext decrypted
    transit write "$mount/restore/$copy" backup=- <"$directory/export" >/dev/null || fail 'cannot import the export.'
    transit write "$key/config" min_encryption_version="$oldest_version" >/dev/null ||
        fail "cannot encrypt with old versions of $key."
    for version in "$oldest_version" "${required_version:-$oldest_version}" "$latest_version"; do
        ciphertext=$(transit write -field=ciphertext "$mount/encrypt/$key_name" plaintext="$plaintext" \
            key_version="$version") || fail "cannot encrypt with version $version of $key."
        decrypted=$(transit write -field=plaintext "$mount/decrypt/$copy" ciphertext="$ciphertext") || true
        [ "$decrypted" = "$plaintext" ] || fail "the export does not decrypt what version $version of $key encrypts."
    done
}

# Unlike a rename, a link fails if the file has appeared in the meantime.
save_export() {
    chmod 600 "$directory/export" # a default ACL overrides the umask
    ln -T "$directory/export" "$output" || fail "cannot create $output."
    if [ "$oldest_version" = "$latest_version" ]; then
        note "Exported version $latest_version of $key to $output, and verified the export."
    else
        note "Exported versions $oldest_version to $latest_version of $key to $output, and verified the export."
    fi
    note 'The file contains the unencrypted key. Delete it as soon as you have imported it.'
}

export_in_isolation() {
    verify_isolation
    parse_arguments "$@"
    check_files
    trap on_exit EXIT
    trap 'exit 1' HUP INT PIPE TERM
    check_snapshot
    directory=$(mktemp -d "$(realpath -m "$(dirname "$output")")/.export-key.XXXXXX") ||
        fail "cannot write to the directory of $output."
    reset_environment
    ip link set lo up
    write_server_configuration

    note "Restoring $snapshot on a temporary Vault that has no network."
    restore_snapshot
    read_unseal_keys
    unseal
    generate_root_token
    select_versions
    export_key
    verify_export
    save_export
}

main() {
    local argument
    for argument in "$@"; do
        if [ "$argument" = --help ] || [ "$argument" = -h ]; then
            usage
            return
        fi
    done
    if [ "${1:-}" = "$ISOLATED" ]; then
        export_in_isolation "${@:2}"
    else
        parse_arguments "$@"
        run_isolated "$@"
    fi
}

main "$@"
