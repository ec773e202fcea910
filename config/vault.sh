#!/usr/bin/env bash
# Prepares Vault or OpenBao for vault-kms-proxy, and issues and revokes the credentials of a cluster.
# Run it with --help for its usage. docs/get-started/prepare-vault.md explains what it creates.
#
# Every command validates its arguments before its first write, and verifies the result by reading
# it back from Vault. A secret ID goes from the CLI directly into a file. It never appears in a
# variable, on a command line or in the output.
set -euo pipefail
export LC_ALL=C
umask 077

usage() {
    cat <<'END'
Usage: vault.sh COMMAND CLUSTER [ARGUMENT...]

Commands:
  setup CLUSTER [--cidr BLOCK,...] [--rotation-days DAYS]
      Create the Transit key, the policy, an AppRole, and a credential named "initial". Write the files for the
      control plane nodes to the directory ./CLUSTER. For an existing cluster, issue no credential, and keep
      everything that the options do not change.
        --cidr            Accept logins and tokens only from these CIDR blocks, instead of any earlier blocks
        --rotation-days   Make Vault rotate the key at this interval (at least 7; default: never)

  issue CLUSTER NAME
      Issue a credential with a new name, write it to ./CLUSTER/secret-id, and print when it expires. Other
      credentials keep working.

  revoke CLUSTER (--all | --except NAME) [--max-request-duration SECONDS]
      Revoke the cluster's credentials and their tokens, including those of logins that are in flight.
        --all                    Revoke every credential
        --except                 Keep the credential with this name
        --max-request-duration   The longest max_request_duration of Vault's listeners (default: 90)

  allow-key CLUSTER NAME [--create]
      Add the existing Transit key NAME to the cluster's policy, and print its entry for knownKeys.
        --create   Create the key first. Fails if a key with this name exists.

  policy CLUSTER
      Print the rules that the daemon needs, for use with another auth method or key. Does not contact Vault.

Environment:
  VAULT_ADDR, VAULT_TOKEN, ...   Same as for the vault CLI. setup copies the address, the namespace, the CA and the
                                 TLS server name to the nodes' files, and warns about other connection settings.
  VAULT                          The command to run (default: vault; for OpenBao: bao)

Exit codes: 0 the result was verified, 1 failure, 64 invalid command line.
END
}

readonly TRANSIT_MOUNT=kms
readonly ROLE_NAME=control-plane
readonly FIRST_CREDENTIAL=initial
# The daemon cannot renew its token during a Vault outage, and a token is only certain to outlast a
# third of its period (in seconds). An expired token does not end outage protection.
readonly TOKEN_PERIOD=86400
# A new key version must be in a backup of Vault before it encrypts. With daily backups, this delay
# leaves time to repeat one that has failed.
readonly ACTIVATION_DELAY=72h
readonly MIN_ROTATION_DAYS=7
# Vault's default for the listener setting of this name, in seconds.
readonly DEFAULT_MAX_REQUEST_DURATION=90

# ---- Messages

note() {
    echo "$*" >&2
}

warn() {
    echo "warning: $*" >&2
}

fail() {
    echo "error: $*" >&2
    exit 1
}

fail_usage() {
    echo "error: $*" >&2
    echo "Run vault.sh --help for usage." >&2
    exit 64
}

# What a failure at this point leaves behind, and how to continue. Each command updates them before
# writing to Vault.
failure_state='Nothing was changed.'
failure_advice=

# A file with the error output of the CLI's latest run. A variable could not leave a subshell.
cli_errors=

# A new secret ID that has not been verified yet.
temporary_file=

explain_failure() {
    local path
    note "$failure_state"
    if grep -q '^Code: 403' "$cli_errors"; then
        path=$(sed -n 's|^URL: .*/v1/\([^?]*\).*|\1|p' "$cli_errors")
        note "Vault denied access to $path. Use a valid token that has the administrator's policy from" \
            'docs/get-started/prepare-vault.md.'
    elif [ -n "$failure_advice" ]; then
        note "$failure_advice"
    fi
}

on_exit() {
    local status=$?
    [ -z "$temporary_file" ] || rm -f "$temporary_file"
    if [ "$status" != 0 ] && [ "$status" != 64 ]; then
        explain_failure
        status=1
    fi
    rm -f "$cli_errors"
    exit "$status"
}

# ---- Arguments

# Checks that $2 is a valid name for a $1. It must be lower case, because Vault stores policy names
# in lower case.
validate_name() {
    [[ $2 =~ ^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?$ ]] ||
        fail_usage "'$2' is not a valid $1 name. Use lower-case letters, digits, '-' and '_'."
}

select_key() {
    validate_name key "$1"
    key_name=$1
    key=$TRANSIT_MOUNT/keys/$key_name
}

# Validates the Kubernetes cluster name $1, and derives the names of its objects and files.
select_cluster() {
    validate_name cluster "$1"
    cluster=$1
    select_key "$cluster"
    policy=kms-$cluster
    auth_mount=kms-$cluster
    role=auth/$auth_mount/role/$ROLE_NAME
    config_file=$cluster/vault-plugin.yaml
    secret_id_file=$cluster/secret-id
}

validate_credential_name() {
    [[ $1 =~ ^[a-z0-9][a-z0-9._-]{0,62}$ ]] ||
        fail_usage "'$1' is not a valid credential name. Use lower-case letters, digits, '.', '-' and '_'."
}

validate_cidrs() {
    local octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
    local ipv4="($octet\.){3}$octet/(3[0-2]|[12]?[0-9])"
    local group='[0-9a-f]{1,4}'
    local groups="($group(:$group){0,6})?"
    local ipv6="(($group:){7}$group|$groups::$groups)/(12[0-8]|1[01][0-9]|[1-9]?[0-9])"
    [[ $1 =~ ^($ipv4|$ipv6)(,($ipv4|$ipv6))*$ ]] ||
        fail_usage "'$1' is not a list of CIDR blocks, such as 10.0.0.11/32,2001:db8::/64."
}

# Checks that the value $2 of the option $1 is a whole number that is at least $3.
validate_number() {
    [[ $2 =~ ^[1-9][0-9]{0,3}$ && $2 -ge $3 ]] || fail_usage "$1 takes a whole number from $3 to 9999."
}

# Succeeds if the text $2 contains the line $1.
has_line() {
    [[ $'\n'$2$'\n' == *$'\n'"$1"$'\n'* ]]
}

# ---- Reading from Vault

# Runs the Vault CLI. Overrides the environment variables that would change the CLI's output, even
# when -field is used.
cli() {
    local status=0
    env -u VAULT_WRAP_TTL -u BAO_WRAP_TTL -u VAULT_DETAILED -u BAO_DETAILED \
        VAULT_FORMAT=table BAO_FORMAT=table "${VAULT:-vault}" "$@" 2>"$cli_errors" || status=$?
    cat "$cli_errors" >&2
    return "$status"
}

# Prints the name of the environment variable from which the CLI reads the setting $1. OpenBao's CLI
# prefers BAO_$1 to VAULT_$1, even if it is empty, and may be installed under the name `vault`.
cli_variable() {
    if printenv "BAO_$1" >/dev/null && [[ $(cli version) == OpenBao* ]]; then
        echo "BAO_$1"
    else
        echo "VAULT_$1"
    fi
}

# Prints the value of the CLI's setting $1, if any.
cli_setting() {
    printenv "$(cli_variable "$1")" || true
}

# Prints the names below a path, one per line. The CLI exits with 2 both for an error and for an
# empty list, but prints `{}` only for the empty list.
list_names() {
    local json
    if ! json=$(cli list -format=json "$1"); then
        [ "$json" = '{}' ] || fail "cannot list $1."
    fi
    sed -n 's/^ *"\(.*\)",\{0,1\}$/\1/p' <<<"$json"
}

# Prints the field $2 of the Vault path $1.
read_field() {
    cli read -field="$2" "$1" || fail "cannot read $2 of $1."
}

# Fails unless the field $2 of the Vault path $1 has the value $3.
expect_field() {
    local actual
    actual=$(read_field "$1" "$2")
    [ "$actual" = "$3" ] || fail "$2 of $1 is '$actual' instead of '$3'."
}

# Succeeds if there is a mount at the path $2, where $1 is `auth` or `secrets`. Exits with an error
# if its type is not $3.
has_mount() {
    local mounts type
    mounts=$(cli "$1" list) || fail "cannot list the $1 mounts."
    type=$(awk -v path="$2/" '$1 == path { print $2 }' <<<"$mounts")
    [ -z "$type" ] || [ "$type" = "$3" ] || fail "the $1 mount $2 has the type $type instead of $3."
    [ -n "$type" ]
}

# Succeeds if the Vault path $1 is listed in its parent.
is_listed() {
    local names
    names=$(list_names "${1%/*}") || exit
    has_line "${1##*/}" "$names"
}

has_key() {
    has_mount secrets "$TRANSIT_MOUNT" transit && is_listed "$key"
}

is_key_in_hsm() {
    local type
    type=$(read_field "$key" type) || exit
    [ "$type" = external-key ]
}

has_policy() {
    is_listed "sys/policies/acl/$policy"
}

# A cluster exists once it has its role, which `setup` creates after the other objects.
cluster_exists() {
    has_mount auth "$auth_mount" approle && is_listed "$role"
}

# ---- The policy and the role

# Do not grant `create` on encrypt, or Vault would silently replace a deleted key with a new one.
#
# Treat access to `hmac` like access to `decrypt`. The daemon uses `hmac` to derive the local key,
# which can encrypt and decrypt data while Vault is down.
key_rules() {
    cat <<END
path "$TRANSIT_MOUNT/encrypt/$key_name" { capabilities = ["update"] }
path "$TRANSIT_MOUNT/decrypt/$key_name" { capabilities = ["update"] }
path "$TRANSIT_MOUNT/hmac/$key_name" { capabilities = ["update"] }
path "$key" { capabilities = ["read"] }
END
}

# The last four rules replace Vault's `default` policy. That policy also grants a cubbyhole, which an
# attacker can fill until revoking the tokens times out.
daemon_rules() {
    key_rules
    cat <<END
path "auth/token/lookup-self" { capabilities = ["read"] }
path "auth/token/renew-self" { capabilities = ["update"] }
path "auth/token/revoke-self" { capabilities = ["update"] }
path "sys/capabilities-self" { capabilities = ["update"] }
END
}

# The lookup requires the secret ID. It tells the daemon the name of its credential, and whether its
# next login would succeed.
policy_rules() {
    daemon_rules
    echo "path \"$role/secret-id/lookup\" { capabilities = [\"update\"] }"
}

# Additional rules are allowed, because an operator may have added some for other Transit keys.
verify_policy() {
    local text rule
    text=$(cli policy read "$policy") || fail "cannot read the policy $policy."
    ! has_line '# managed-by: terraform' "$text" ||
        fail "Terraform manages the cluster $cluster, and would undo any change. Change the module's inputs instead."
    while read -r rule; do
        has_line "$rule" "$text" ||
            fail "the policy $policy lacks the line '$rule'." \
                'If the cluster has moved to another key, use only the commands allow-key, issue and revoke.'
    done <<<"$(policy_rules)"
}

# Prints the rules for the key that the policy text $1 lacks. Fails if the policy has another rule for
# one of their paths, because Vault merges such rules, and a `deny` would win.
missing_key_rules() {
    local rule path others
    while read -r rule; do
        path=$(cut -d' ' -f2 <<<"$rule")
        others=$(grep -F "$path" <<<"$1" | grep -v '^[[:space:]]*#' | grep -vxF "$rule") || true
        [ -z "$others" ] || fail "the policy $policy has another rule for $path. Remove that rule first."
        has_line "$rule" "$1" || echo "$rule"
    done <<<"$(key_rules)"
}

# Checks that every login at the cluster's auth mount needs a secret ID of the role, and gets a
# service token. Batch tokens cannot be revoked.
verify_access_is_revocable() {
    local roles mount_token_type
    roles=$(list_names "auth/$auth_mount/role")
    [ "$roles" = "$ROLE_NAME" ] ||
        fail "auth/$auth_mount has the roles '${roles//$'\n'/ }' instead of only '$ROLE_NAME'."
    expect_field "$role" bind_secret_id true
    expect_field "$role" token_type service
    mount_token_type=$(read_field "sys/auth/$auth_mount/tune" token_type)
    [ "$mount_token_type" != batch ] || fail "auth/$auth_mount issues batch tokens, which cannot be revoked."
}

# ---- Credentials

# Prints the properties of the secret ID that the lookup with these arguments finds, as JSON. They do
# not include the secret ID itself.
look_up() {
    cli write -format=json "$@" || fail "cannot look up a secret ID of $role."
}

# Prints the string or number with the name $1 in the properties $2. Prints nothing if it is missing.
property() {
    sed -n "s/^ *\"$1\": //p" <<<"$2" | sed -e 's/,$//' -e 's/^"\(.*\)"$/\1/'
}

# Prints the accessor of each secret ID that has the name $1.
find_credential() {
    local accessors accessor properties
    accessors=$(list_names "$role/secret-id") || exit
    for accessor in $accessors; do
        properties=$(look_up "$role/secret-id-accessor/lookup" secret_id_accessor="$accessor") || exit
        [ "$(property name "$properties")" != "$1" ] || echo "$accessor"
    done
}

# Reports when the secret ID with the properties $1 stops working. The role's secret_id_ttl does not
# show that, because Vault caps it at the mount's max_lease_ttl.
report_limits() {
    local expiry uses
    # Drop the fraction of a second, but keep the offset of the server's time zone.
    expiry=$(property expiration_time "$1" | sed 's/\.[0-9]*//')
    uses=$(property secret_id_num_uses "$1")
    if [[ $expiry != 0001-* ]]; then
        note "The credential expires at $expiry. Replace it on every node before then."
    elif [ "$uses" = 0 ]; then
        note 'The credential does not expire.'
    fi
    if [ "$uses" != 0 ]; then
        warn "the role has secret_id_num_uses=$uses, so the credential stops working after that many logins on all" \
            "nodes together. Every start of a daemon and every 'check --online' is a login."
        note "To allow unlimited logins, run 'vault write $role secret_id_num_uses=0', and issue another credential."
    fi
}

# Issues a secret ID with the name $1. The file is replaced only after Vault has recognized its new
# content.
issue_credential() {
    local properties
    temporary_file=$(mktemp "$cluster/.secret-id.XXXXXX")
    failure_state="The credential $1 was not saved, but it may exist in Vault."
    failure_advice='Issue one with another name.'
    cli write -field=secret_id "$role/secret-id" metadata="{\"name\": \"$1\"}" >"$temporary_file"
    properties=$(look_up "$role/secret-id/lookup" secret_id=- <"$temporary_file")
    [ "$(property name "$properties")" = "$1" ] || fail "Vault does not recognize the new secret ID."
    mv -f "$temporary_file" "$secret_id_file"
    note "Issued the credential $1, and wrote it to $secret_id_file. Treat that file like a private key."
    report_limits "$properties"
}

# Destroys all secret IDs, except the one with the accessor $1, which may be empty.
destroy_secret_ids() {
    local accessors accessor
    accessors=$(list_names "$role/secret-id")
    for accessor in $accessors; do
        [ "$accessor" != "$1" ] || continue
        cli write "$role/secret-id-accessor/destroy" secret_id_accessor="$accessor" >/dev/null
    done
}

# Checks that the role has only the secret ID with the accessor $1, or none if $1 is empty.
verify_remaining_secret_id() {
    local accessors
    accessors=$(list_names "$role/secret-id")
    [ "$accessors" = "$1" ] || fail "$role has other secret IDs than expected. Was one issued in the meantime?"
}

# Revokes all tokens of the auth mount. A daemon whose credential is still valid logs in again.
revoke_tokens() {
    local leases=sys/leases/lookup/auth/$auth_mount/login before after survivors
    before=$(list_names "$leases" | sort)
    cli lease revoke -sync -prefix "auth/$auth_mount/" >/dev/null
    after=$(list_names "$leases" | sort)
    survivors=$(comm -12 <(echo "$before") <(echo "$after"))
    [ -z "$survivors" ] || fail "a token of auth/$auth_mount was not revoked."
}

# ---- The directory for the nodes

create_directory() {
    mkdir -p "$cluster"
    [[ -O $cluster && -w $cluster ]] || fail "the directory $cluster must belong to you, and be writable."
    grep -qsxF '*secret-id*' "$cluster/.gitignore" || printf '\n*secret-id*\n' >>"$cluster/.gitignore"
}

# Prints the CA certificates from the variable that the CLI prefers. Unlike its Go library, the CLI
# prefers CAPATH to CACERT_BYTES. Prints only the certificates, in case a file also has a private key.
print_ca_certificates() {
    local file directory certificates='/-----BEGIN CERTIFICATE-----/,/-----END CERTIFICATE-----/'
    file=$(cli_setting CACERT)
    directory=$(cli_setting CAPATH)
    if [ -n "$file" ]; then
        awk "$certificates" <"$file"
    elif [ -n "$directory" ]; then
        find -L "$directory" -type f -exec awk "$certificates" {} +
    else
        cli_setting CACERT_BYTES | awk "$certificates"
    fi
}

# Prints the key's entry for knownKeys, which is its oldest listed version with that version's
# creation time. Prints nothing for a key in an HSM, which has no creation times.
print_known_key() {
    local versions oldest
    ! is_key_in_hsm || return 0
    # The field has the form `map[10:1798761600 9:1767225600]`.
    versions=$(read_field "$key" keys) || exit
    oldest=$(tr '[] ' '\n' <<<"$versions" | sed -n '/^[1-9][0-9]*:[1-9][0-9]*$/p' | sort -n | sed -n 1p)
    [ -n "$oldest" ] || fail "$key lists no version with a creation time. Is it a symmetric key?"
    echo "$key_name:v${oldest/:/@}"
}

# Checks the CLI's settings that print_configuration puts between double quotes.
validate_connection_settings() {
    local setting
    for setting in ADDR NAMESPACE TLS_SERVER_NAME; do
        [[ $(cli_setting $setting) != *[\"\\[:cntrl:]]* ]] ||
            fail_usage "$(cli_variable $setting) contains a quote, a backslash or a control character."
    done
}

# Prints vault-plugin.yaml. $1 is the key's rotation period in seconds, or 0. $2 contains the CA
# certificates, if any. $3 is the entry for knownKeys, if any.
print_configuration() {
    local address namespace server_name
    address=$(cli_setting ADDR)
    namespace=$(cli_setting NAMESPACE)
    server_name=$(cli_setting TLS_SERVER_NAME)
    echo "keyNames: [\"$cluster\"]"
    [ -z "$3" ] || cat <<END
# Identifies the key, so that no node encrypts with another key of the same name. Keep it when you rotate the key.
knownKeys: ["$3"]
END
    cat <<END
transitPath: $TRANSIT_MOUNT
# List every Vault node, or the load balancer.
addr: ["${address:-https://127.0.0.1:8200}"]
END
    [ -z "$namespace" ] || echo "namespace: \"$namespace\""
    [ -z "$server_name" ] || echo "tlsServerName: \"$server_name\""
    [ -z "$2" ] || echo 'vaultCACert: /etc/vault-kms-proxy/ca.pem'
    cat <<END
auth:
  appRole:
    mount: $auth_mount
    roleID: "$cluster"
    secretIDFile: /etc/vault-kms-proxy/secret-id
END
    [ "$1" = 0 ] || cat <<END
# Back up Vault more often than this, so that each new key version is in a backup before it encrypts.
rotation:
  activationDelay: $ACTIVATION_DELAY
END
    cat <<END
# Outage protection keeps Secrets usable while Vault is down. See docs/concepts/security-model.md for the trade-offs.
# If you replace another KMS plugin in place, disable it until the migration is finished.
outage:
  enabled: true
END
}

# Warns with the advice $1 about each of the environment variables $2... that is set. Does not print
# their values, which may contain a password.
warn_if_set() {
    local variable
    for variable in "${@:2}"; do
        [ -z "${!variable:+set}" ] || warn "$variable is not carried over to $config_file. $1"
    done
}

# Like warn_if_set, for the CLI's settings $2...
warn_if_cli_uses() {
    local setting
    for setting in "${@:2}"; do
        warn_if_set "$1" "$(cli_variable "$setting")"
    done
}

# Warns about the variables that affect how the CLI connects, but that the nodes do not get.
warn_about_other_connection_settings() {
    local proxy_advice='If the nodes need an HTTP proxy, see docs/operate/proxies.md.'
    warn_if_cli_uses "$proxy_advice" PROXY_ADDR HTTP_PROXY
    warn_if_set "$proxy_advice" HTTPS_PROXY https_proxy HTTP_PROXY http_proxy
    warn_if_cli_uses "Check that addr has Vault's own addresses, with their ports." AGENT_ADDR SRV_LOOKUP
    warn_if_cli_uses 'If Vault requires a client certificate, give the nodes their own in clientCert and clientKey.' \
        CLIENT_CERT CLIENT_KEY CLIENT_CERT_BYTES CLIENT_KEY_BYTES
    warn_if_cli_uses "The daemon always verifies Vault's certificate." SKIP_VERIFY
    warn_if_cli_uses 'The daemon cannot send additional headers.' HEADERS MFA
    warn_if_cli_uses 'The daemon has its own rules for timeouts, retries and redirects.' \
        CLIENT_TIMEOUT MAX_RETRIES RATE_LIMIT DISABLE_REDIRECTS
}

# $1 is the entry for knownKeys, if any.
write_configuration() {
    local rotation_period certificates
    rotation_period=$(read_field "$key" auto_rotate_period)
    certificates=$(print_ca_certificates)
    if [ -n "$certificates" ]; then
        echo "$certificates" >"$cluster/.ca.pem"
        mv -f "$cluster/.ca.pem" "$cluster/ca.pem"
    fi
    print_configuration "$rotation_period" "$certificates" "$1" >"$config_file"
    note "Wrote $config_file. In that file, list every Vault node in addr."
    if [ -z "$certificates" ]; then
        note "The daemon will trust only public CAs. If a private CA signed Vault's certificate, set vaultCACert."
        warn_if_set "The daemon does not use the system's trust store." SSL_CERT_FILE SSL_CERT_DIR
    fi
    warn_about_other_connection_settings
}

# The script does not add the entry, because only a node can tell whether Vault still has the key
# that encrypted the cluster's Secrets.
warn_about_missing_known_key() {
    grep -qs '^[^#]*knownKeys' "$config_file" || is_key_in_hsm ||
        warn "$config_file has no knownKeys, so a new node would accept any key named $cluster." \
            "On a node where 'vault-kms-proxy scan --verify' passes, 'vault-kms-proxy check --online'" \
            'prints the line to add.'
}

# ---- The steps of `setup`

refuse_to_replace_lost_key() {
    if ! has_key && { has_policy || has_mount auth "$auth_mount" approle; }; then
        fail "the cluster $cluster has a policy or an auth mount, but no key $key." \
            'A new key could not decrypt its Secrets, so none is created. See docs/incidents/lost-key.md.'
    fi
}

# If the key is older than the period $1 (in seconds), Vault rotates it within an hour. Nodes without
# an activation delay would then encrypt with a version that is in no backup.
refuse_rotation_without_delay() {
    local current_period
    current_period=$(read_field "$key" auto_rotate_period)
    [ "$current_period" = "$1" ] || grep -qs '^[^#]*activationDelay' "$config_file" ||
        fail "the nodes of $cluster may use a new key version before it is in a backup of Vault." \
            "First add 'rotation: { activationDelay: $ACTIVATION_DELAY }' to $config_file and on every node."
}

# $1 is the rotation period in seconds, or empty to leave it unchanged. The Transit keys get a
# dedicated mount, because another team's policy may have a wildcard such as transit/hmac/*.
set_up_key() {
    has_mount secrets "$TRANSIT_MOUNT" transit || cli secrets enable -path="$TRANSIT_MOUNT" transit >/dev/null
    is_listed "$key" || cli write -f "$key" >/dev/null
    expect_field "$key" supports_encryption true
    if [ -n "$1" ]; then
        cli write "$key/config" auto_rotate_period="$1" >/dev/null
        expect_field "$key" auto_rotate_period "$1"
    fi
}

set_up_policy() {
    has_policy || policy_rules | cli policy write "$policy" - >/dev/null
    verify_policy
}

# By default, Vault locks a role after five failed logins, so one node with a revoked credential could
# lock out all the others. The lockout protects nothing here: a secret ID is a random UUID.
set_up_auth_mount() {
    has_mount auth "$auth_mount" approle ||
        cli auth enable -path="$auth_mount" -description="vault-kms-proxy on the cluster $cluster" approle >/dev/null
    cli write "sys/auth/$auth_mount/tune" - <<<'{"user_lockout_config": {"lockout_disable": true}}' >/dev/null
    expect_field "sys/auth/$auth_mount/tune" user_lockout_disable true
}

# The role ID is the cluster's name, so that the secret ID is the only value that has to be fetched
# from Vault. $1 contains the CIDR blocks, if any.
create_role() {
    cli write "$role" role_id="$cluster" token_policies="$policy" token_period="$TOKEN_PERIOD" token_type=service \
        token_no_default_policy=true secret_id_bound_cidrs="$1" token_bound_cidrs="$1" >/dev/null
}

# $1 contains the CIDR blocks that were requested, if any.
verify_role() {
    local policies no_default_policy
    verify_access_is_revocable
    expect_field "$role/role-id" role_id "$cluster"
    policies=$(read_field "$role" token_policies | tr '[] ' '\n')
    has_line "$policy" "$policies" || fail "$role does not have the policy $policy."
    no_default_policy=$(read_field "$role" token_no_default_policy)
    if [ "$no_default_policy" != true ] || has_line default "$policies"; then
        warn "$role grants the policy default, with which an attacker can stall a revocation." \
            'Set token_no_default_policy=true on the role. Do not list default in token_policies.'
    fi
    [ -z "$1" ] || expect_field "$role" secret_id_bound_cidrs "[${1//,/ }]"
}

# A key that was imported from another Vault is exportable, so these settings are not errors.
warn_about_key_settings() {
    local setting value
    for setting in exportable deletion_allowed; do
        value=$(read_field "$key" "$setting")
        [ "$value" = false ] || warn "the existing key $key has $setting=$value."
    done
}

report_cidrs() {
    local cidrs
    cidrs=$(read_field "$role" secret_id_bound_cidrs)
    if [[ $cidrs == */* ]]; then
        note "Vault accepts logins for $cluster only from $cidrs."
    else
        note 'The role is not bound to CIDR blocks, so a leaked secret ID works from any address that can reach Vault.'
        note 'To bind it to the addresses of the control plane nodes, run setup again with --cidr.'
    fi
}

# ---- Commands

command_setup() {
    local cidrs='' rotation_period='' known_key='' is_new=true
    while [ $# -gt 0 ]; do
        case $1 in
            --cidr)
                validate_cidrs "${2:-}"
                cidrs+=${cidrs:+,}$2
                ;;
            --rotation-days)
                validate_number "$1" "${2:-}" "$MIN_ROTATION_DAYS"
                rotation_period=$(($2 * 86400))
                ;;
            *) fail_usage "'$1' is not an option of setup." ;;
        esac
        shift 2
    done

    validate_connection_settings
    ! has_policy || verify_policy
    refuse_to_replace_lost_key
    if cluster_exists; then
        is_new=false
        [ -z "$rotation_period" ] || refuse_rotation_without_delay "$rotation_period"
    elif [[ -e $config_file || -e $secret_id_file ]]; then
        fail "this Vault has no cluster named $cluster, but the directory $cluster has the files of one." \
            'Check VAULT_ADDR and VAULT_NAMESPACE. To set up the cluster in this Vault, move that directory away.'
    fi
    create_directory

    failure_state="The setup of $cluster is incomplete."
    failure_advice='Fix the cause, and run the same command again.'
    set_up_key "$rotation_period"
    # This must fail before the role exists, or the next run would issue no credential.
    [ -e "$config_file" ] || known_key=$(print_known_key)
    set_up_policy
    set_up_auth_mount
    if $is_new; then
        create_role "$cidrs"
    elif [ -n "$cidrs" ]; then
        cli write "$role" secret_id_bound_cidrs="$cidrs" token_bound_cidrs="$cidrs" >/dev/null
    fi
    verify_role "$cidrs"
    note "The role $role can use the key $key."
    warn_about_key_settings
    report_cidrs

    if [ -e "$config_file" ]; then
        warn_about_missing_known_key
    else
        write_configuration "$known_key"
    fi
    if $is_new; then
        issue_credential "$FIRST_CREDENTIAL"
        note 'Back up Vault before you enable encryption. If the key is lost, all Secrets are lost.'
    else
        note "The cluster already existed. Compare $config_file with the file on its nodes before you install it."
        note "No credential was issued. If you need one, run: vault.sh issue $cluster NAME"
    fi
}

command_issue() {
    [ $# = 1 ] || fail_usage 'issue takes a cluster and a name for the new credential.'
    validate_credential_name "$1"
    cluster_exists || fail "there is no cluster named $cluster."
    local existing
    existing=$(find_credential "$1")
    [ -z "$existing" ] || fail "the cluster $cluster already has a credential named $1. Choose another name."
    create_directory
    issue_credential "$1"
}

command_revoke() {
    local selections=0 kept_name='' kept_accessor='' max_request_duration=$DEFAULT_MAX_REQUEST_DURATION
    while [ $# -gt 0 ]; do
        case $1 in
            --all) selections=$((selections + 1)) ;;
            --except)
                validate_credential_name "${2:-}"
                selections=$((selections + 1))
                kept_name=$2
                shift
                ;;
            --max-request-duration)
                validate_number "$1" "${2:-}" 1
                max_request_duration=$2
                shift
                ;;
            *) fail_usage "'$1' is not an option of revoke." ;;
        esac
        shift
    done
    [ "$selections" = 1 ] || fail_usage 'revoke takes either --all or one --except NAME.'

    cluster_exists || fail "there is no cluster named $cluster."
    if [ -n "$kept_name" ]; then
        kept_accessor=$(find_credential "$kept_name")
        [ -n "$kept_accessor" ] || fail "the cluster $cluster has no credential named $kept_name."
        [[ $kept_accessor != *$'\n'* ]] || fail "several credentials are named $kept_name. Issue one with a new name."
    fi

    failure_state='Some credentials or tokens may still work.'
    failure_advice='Fix the cause, and run the same command again.'
    destroy_secret_ids "$kept_accessor"
    verify_remaining_secret_id "$kept_accessor"
    revoke_tokens
    # A login that passed the check of its secret ID just before the destruction can still create a
    # token, until Vault cancels the request.
    note "Waiting $max_request_duration seconds for logins that are in flight. Do not interrupt this command."
    sleep "$max_request_duration"
    revoke_tokens

    # These checks come last, so that a modified role does not delay revoking what can be revoked.
    verify_remaining_secret_id "$kept_accessor"
    verify_access_is_revocable
    if [ -n "$kept_name" ]; then
        note "Revoked all credentials of $cluster except $kept_name, and their tokens."
    else
        note "Revoked all credentials of $cluster, and their tokens. No node can log in until it has a new credential."
    fi
    note 'Back up Vault now, because restoring an earlier snapshot brings the revoked credentials back.'
}

command_allow_key() {
    local creates=false text missing entry
    select_key "${1:-}"
    case ${*:2} in
        '') ;;
        --create) creates=true ;;
        *) fail_usage 'allow-key takes a cluster, the name of a key, and optionally --create.' ;;
    esac

    has_policy || fail "there is no cluster named $cluster."
    text=$(cli policy read "$policy") || fail "cannot read the policy $policy."
    [[ ! $text =~ ^[[:space:]]*[{] ]] || fail "the policy $policy is in JSON, so add the key's rules yourself."
    ! grep -q '^[^"#]*/\*' <<<"$text" ||
        fail "the policy $policy has a /* comment, which may hide rules. Remove it first."
    missing=$(missing_key_rules "$text")
    if has_key; then
        ! $creates || fail "the key $key already exists. Choose another name, or allow it without --create."
    elif ! $creates; then
        fail "there is no key $key. To create a new one, add --create." \
            'Do not create a key that you want to import or restore, because that needs its name to be free.'
    fi

    failure_state="The key $key may exist, but the policy $policy may not allow it."
    failure_advice='Fix the cause, and run the command again, without --create if the key exists.'
    ! $creates || cli write -f "$key" >/dev/null
    expect_field "$key" supports_decryption true
    entry=$(print_known_key)
    [ -z "$missing" ] || printf '%s\n%s\n' "$text" "$missing" | cli policy write "$policy" - >/dev/null
    text=$(cli policy read "$policy") || fail "cannot read the policy $policy."
    missing=$(missing_key_rules "$text")
    [ -z "$missing" ] || fail "the policy $policy still lacks rules for $key."

    note "The policy $policy allows the key $key."
    ! has_line '# managed-by: terraform' "$text" ||
        warn "Terraform manages this policy, and its next run removes the rules. Add the key to additional_keys."
    ! $creates || note 'Back up Vault before the key encrypts anything.'
    if [ -n "$entry" ]; then
        note 'This is its entry for knownKeys:'
        echo "$entry"
    fi
}

command_policy() {
    [ $# = 0 ] || fail_usage 'policy takes only a cluster.'
    daemon_rules
}

main() {
    local argument
    for argument in "$@"; do
        if [ "$argument" = --help ] || [ "$argument" = -h ]; then
            usage
            return
        fi
    done
    case ${1:-} in
        setup | issue | revoke | allow-key | policy) ;;
        '') fail_usage 'a command is missing.' ;;
        *) fail_usage "'$1' is not a command." ;;
    esac
    select_cluster "${2:-}"
    cli_errors=$(mktemp)
    trap on_exit EXIT
    trap 'exit 1' HUP INT TERM
    "command_${1//-/_}" "${@:3}"
}

main "$@"
