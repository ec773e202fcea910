# The names, settings and functions that .ci/package and .ci/release share.
# shellcheck shell=bash disable=SC2034 # the scripts use the variables

export LC_ALL=C # for the order of sorted names
PATH=$PWD/target/tools/bin:$PATH

fail() {
    echo "error: $*" >&2
    exit 1
}

require() {
    local program
    for program in "$@"; do
        type -P "$program" >/dev/null ||
            fail "$program is not installed; see docs/development/building.md"
    done
}

manifest_field() {
    sed -n "s/^$1 = \"\(.*\)\"$/\1/p" Cargo.toml
}

version=${PACKAGE_VERSION:-$(manifest_field version)}
# dpkg and rpm sort 0.5.0~rc.1 before 0.5.0. File names keep the hyphen, because GitHub renames a
# file that contains a tilde, and the checksums would then no longer name it.
sortable_version=$(tr - '~' <<<"$version")
repository=https://github.com/${GITHUB_REPOSITORY:-OWNER/REPOSITORY}
# build.rs puts the same text in the output of --version.
commit=${VAULT_KMS_PROXY_COMMIT:-$(git rev-parse --short=12 HEAD 2>/dev/null || echo unknown)}

# Every file gets the time of the commit. See https://reproducible-builds.org/specs/source-date-epoch/.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
created=$(date --utc --date "@$SOURCE_DATE_EPOCH" +%FT%TZ)

arch=${ARCH:-$(uname -m)}
case $arch in
    x86_64) debian_arch=amd64 ;; # OCI uses the same names as Debian
    aarch64) debian_arch=arm64 ;;
    *) fail "ARCH must be x86_64 or aarch64, not $arch" ;;
esac

# A binary for another architecture runs under qemu-user, with Debian's glibc for cross-compiling.
sysroot=
emulator=()
if [ "$arch" != "$(uname -m)" ]; then
    sysroot=/usr/$arch-linux-gnu
    emulator=("qemu-$arch" -L "$sysroot")
fi

out=${OUT:-target/package}
name=vault-kms-proxy-$version-$arch
deb_file=vault-kms-proxy_$version-1_$debian_arch.deb
rpm_file=vault-kms-proxy-$version-1.$arch.rpm

# Prints the name, version and license of each crate that is linked into the binary.
linked_crates() {
    cargo tree --locked --package vault-kms-proxy --target "$arch-unknown-linux-gnu" \
        --edges normal,no-proc-macro --prefix none --format '{p} {l}' --color never |
        sed '1d; s/ v/ /; s/ (\*)$//' | sort --unique
}

# Writes and prints the checksums of the files that exist for this version and architecture.
write_checksums() (
    cd "$out" || exit
    for file in "$name".{tar.gz,oci.tar,spdx.json} "$deb_file" "$rpm_file"; do
        [ ! -e "$file" ] || sha256sum "$file"
    done | tee "$name.sha256"
)
