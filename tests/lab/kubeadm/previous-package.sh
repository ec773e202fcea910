#!/usr/bin/env bash
# Builds the Debian package of an earlier commit, for the upgrade test.
#
#   previous-package.sh REPOSITORY COMMIT OUTPUT_DIRECTORY
#
# The output directory receives vault-kms-proxy.deb, and the vault.sh of that commit.
set -euo pipefail
repository=$1
commit=$2
output=$3

source=$output/source
mkdir -p "$source/target"
git -C "$repository" archive "$commit" | tar --extract --directory "$source"
ln -s "$repository/target/tools" "$source/target/tools"

cd "$source"
unset CARGO_TARGET_DIR
cargo build --quiet --locked --bin vault-kms-proxy
BINARY=target/debug/vault-kms-proxy .ci/package deb
mv target/package/*.deb "$output/vault-kms-proxy.deb"
mv config/vault.sh "$output"

cd "$output"
rm -rf "$source"
