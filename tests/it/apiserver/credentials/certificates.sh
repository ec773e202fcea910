#!/bin/bash
# Writes certificates and keys in many formats. The current directory must contain the CA that
# issues them (ca.pem and ca-key.pem), and the CA of kube-apiserver (kubernetes-ca.pem).
set -euo pipefail

# Usage: issue NAME [EXTENSION [CA]]. Issues NAME.pem for NAME-key.pem.
issue() {
    local name=$1 extension=${2:-extendedKeyUsage=clientAuth} ca=${3:-ca}
    openssl req -new -key "$name-key.pem" -subj "/O=system:masters/CN=$name" |
        openssl x509 -req -CA "$ca.pem" -CAkey "$ca-key.pem" -extfile <(echo "$extension") -out "$name.pem"
}

for name in sec1 intermediate leaf v1; do
    openssl ecparam -genkey -name prime256v1 -noout -out "$name-key.pem"
done
openssl ecparam -genkey -name secp384r1 -out parameters-key.pem
openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-521 -out p521-key.pem
openssl genpkey -algorithm ed25519 -out ed25519-key.pem
openssl genrsa -traditional -out admin-key.pem 2048
openssl genrsa -out rsa1024-key.pem 1024
for name in admin sec1 parameters p521 ed25519 rsa1024; do
    issue "$name"
done
issue intermediate basicConstraints=critical,CA:TRUE
issue leaf extendedKeyUsage=clientAuth intermediate

# Without extensions, OpenSSL before 3.2 issues X.509 version 1. Later versions need -x509v1.
request=(openssl req -new -key v1-key.pem -subj /O=system:masters/CN=v1)
if ! "${request[@]}" -x509v1 -config /dev/null -CA ca.pem -CAkey ca-key.pem -out v1.pem 2>/dev/null; then
    "${request[@]}" | openssl x509 -req -CA ca.pem -CAkey ca-key.pem -out v1.pem
fi
[[ $(openssl x509 -in v1.pem -text) == *"Version: 1 "* ]]

openssl req -x509 -key admin-key.pem -subj /CN=self -addext subjectAltName=DNS:self.example -out self-signed.pem
openssl x509 -in admin.pem -text -out text.pem
openssl pkey -in admin-key.pem -out pkcs8-key.pem
openssl pkey -in admin-key.pem -aes256 -passout pass:passphrase -out encrypted-key.pem
openssl pkey -in admin-key.pem -pubout | cat - admin-key.pem >with-public-key.pem
cat leaf.pem intermediate.pem >chain.pem
cat admin.pem admin-key.pem >combined.pem
cat admin-key.pem sec1-key.pem >two-keys.pem
sed 's/PRIVATE/RSA PRIVATE/' pkcs8-key.pem >mislabeled-key.pem
sed 's/$/\r/' combined.pem >crlf.pem
sed '/^-/!s/^/  /' combined.pem >indented.pem
sed 's/^/# /' sec1.pem sec1-key.pem | cat - combined.pem >commented.pem
tr '\n' ' ' <admin-key.pem >one-line-key.pem
head -n -1 admin-key.pem | tr -d '\n' >truncated-key.pem

cat ca.pem kubernetes-ca.pem >bundle.pem
sed '2s/^/!/' sec1.pem | cat - bundle.pem >damaged-bundle.pem
