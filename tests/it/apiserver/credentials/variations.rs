//! The variations, and what the commands and kubectl do with each.

use Expected::{Invalid, Unsupported, Works};

/// The result of a variation. The text is a part of the command's error message.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    Works,
    /// Only kubectl accepts the variation.
    Unsupported(&'static str),
    /// kubectl fails too.
    Invalid(&'static str),
}

/// The kubeconfig that the variations change.
pub(super) const KUBECONFIG: &str = "\
apiVersion: v1
kind: Config
current-context: lab
contexts:
- name: lab
  context: {cluster: lab, user: admin}
clusters:
- name: lab
  cluster: {server: 'https://10.9.0.1:6443', certificate-authority: bundle.pem}
users:
- name: admin
  user: {client-certificate: admin.pem, client-key: admin-key.pem}
";

const CA: &str = "certificate-authority: bundle.pem";
const CLIENT: &str = "client-certificate: admin.pem, client-key: admin-key.pem";
const KEY: &str = "client-key: admin-key.pem";
const KIND: &str = "kind: Config";

/// A text in [`KUBECONFIG`] and its replacement. In the replacement, `$0` is the original text.
/// `$CA`, `$CERT` and `$KEY` are files in Base64, and `$PEM` is the key itself.
#[rustfmt::skip]
pub(super) const EDITS: &[(&str, &str, Expected)] = &[
    // The file
    ("apiVersion: v1\nkind: Config\n", "", Works),
    ("apiVersion", "\u{feff}---\n$0", Works),
    ("\n", "\r\n", Works),
    ("admin-key.pem}\n", "$0---\n", Works),
    ("admin-key.pem}\n", "$0---\ncurrent-context: other\n", Works),
    (KIND, "$0\ncurrent-context: overridden", Works),
    (KIND, "$0\npreferences: {colors: true}\nextensions: null\nunknown: 1", Works),
    (CLIENT, "<<: {$0}", Works),
    (KIND, "kind: Pod", Invalid("admin.conf: `kind` must be `Config`")),
    ("apiVersion: v1", "apiVersion: v2", Invalid("admin.conf: `apiVersion` must be `v1`")),

    // The context
    ("user: admin", "$0, namespace: other, extensions: []", Works),
    ("users:", "$0\n- {name: other, user: {token: hunter2, as: nobody}}", Works),
    ("current-context: lab", "", Invalid("admin.conf: `current-context` does not match")),
    ("user: admin", "user: other", Invalid("admin.conf: `user` does not match")),
    ("users:", "- {name: lab, cluster: {}}\n$0", Invalid("admin.conf: `clusters` defines")),

    // The cluster
    (":6443", "$0/", Works),
    (":6443", "$0/?a=b#c", Works),
    (":6443", "$0/prefix", Invalid("404 Not Found")),
    ("https://", "", Invalid("admin.conf: `server` must be a URL")),
    ("https://", "http://", Invalid("admin.conf: `server` must be a URL")),
    ("https://", "$0admin:hunter2@", Unsupported("admin.conf: `server` must be a URL")),
    (CA, "certificate-authority-data: $CA", Works),
    (CA, "certificate-authority: sub/../bundle.pem", Works),
    (CA, "certificate-authority: damaged-bundle.pem", Works),
    (CA, "certificate-authority: ca.pem", Invalid("set `certificate-authority` in /")),
    (CA, "certificate-authority: admin-key.pem", Invalid("admin.conf: `certificate-authority`")),
    (CA, "$0, certificate-authority-data: $CA", Invalid("-authority-data` are both set")),
    (CA, "", Works), // uses the system's CAs
    // kube-apiserver presents these certificates only to a client that sends the name.
    (CA, "certificate-authority: ca.pem, tls-server-name: api.example", Works),
    (CA, "certificate-authority: self-signed.pem, tls-server-name: self.example", Works),
    (CA, "$0, tls-server-name: 10.9.0.2", Works),
    (CA, "$0, tls-server-name: 10.9.0.9", Invalid("not valid for 10.9.0.9; set `tls-server-name`")),
    (CA, "$0, tls-server-name: wrong", Invalid("not valid for wrong; set `tls-server-name`")),
    (CA, "$0, tls-server-name: [a]", Invalid("admin.conf: `tls-server-name` must be a string")),
    (CA, "$0, TLS-Server-Name: wrong", Works),
    (CA, "$0, tls-server-name: '', proxy-url: null, certificate-authority-data: null", Works),
    (CA, "$0, disable-compression: true, extensions: [{name: a, extension: {b: c}}]", Works),
    (CA, "$0, insecure-skip-tls-verify: no", Works),
    (CA, "insecure-skip-tls-verify: true", Unsupported("admin.conf: `insecure-skip-tls-verify`")),
    // kubectl fails only because there is no proxy at this address.
    (CA, "$0, proxy-url: 'http://a:hunter2@127.0.0.1:1'", Invalid("admin.conf: `proxy-url`")),

    // The user
    (CLIENT, "client-certificate-data: $CERT, client-key-data: $KEY", Works),
    (KEY, r#"client-key-data: "\r\n$KEY\n""#, Works),
    (KEY, "$0, client-key-data: $KEY", Invalid("`client-key-data` are both set")),
    (KEY, "$0, client-key-data: '', exec: null, as: '', as-groups: [], as-user-extra: {}", Works),
    (KEY, "$0, token: hunter2", Works),
    (KEY, "$0, tokenFile: token", Works),
    (KEY, "$0, username: admin, password: hunter2", Works),
    (KEY, "$0, exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: 'false'}", Works),
    (CLIENT, "token: hunter2", Unsupported("admin.conf: `token` is not supported")),
    (CLIENT, "tokenFile: token", Unsupported("admin.conf: `tokenFile` is not supported")),
    (CLIENT, "username: admin, password: hunter2", Invalid("admin.conf: `username` is not")),
    (CLIENT, "exec: {command: login}", Invalid("admin.conf: `exec` is not supported")),
    (CLIENT, "auth-provider: {name: oidc}", Invalid("admin.conf: `auth-provider` is not")),
    ("admin.pem", "self-signed.pem", Invalid("admin.conf was not accepted; use")),
    ("admin.pem", "self-signed.pem, token: hunter2", Unsupported("`token` is not supported as a")),
    (KEY, "$0, as: other, as-groups: ['system:masters']", Unsupported("admin.conf: `as` is not")),
    (KEY, "$0, as-uid: a", Invalid("admin.conf: `as-uid` is not supported")),
    (KEY, "$0, as-groups: [a]", Invalid("admin.conf: `as-groups` is not supported")),
    (KEY, "$0, as-user-extra: {a: [b]}", Invalid("admin.conf: `as-user-extra` is not supported")),

    // A misplaced key, which must not be printed
    (KEY, "client-key: $KEY", Invalid("admin.conf: cannot read the file in `client-key`")),
    (KEY, "client-key: $PEM", Invalid("admin.conf: cannot read the file in `client-key`")),
    (KEY, "client-key-data: $PEM", Invalid("admin.conf: `client-key-data` is not valid Base64")),
    (KEY, "client-key-data: [$KEY]", Invalid("admin.conf: `client-key-data` must be a string")),
    (KEY, "client-key-data: *$KEY", Invalid("admin.conf: the file is not valid YAML")),
];

/// Files for [`LISTS`] and [`EDITS`], in addition to `admin.conf` and the certificates.
pub(super) const FILES: [(&str, &str); 6] = [
    ("empty", ""),
    ("token", "hunter2"),
    ("tokens.csv", "hunter2,admin,1,system:masters"),
    ("token.conf", "users: [{name: admin, user: {token: hunter2}}]"),
    ("context.conf", "current-context: other"),
    (
        "sub/user.conf",
        "users: [{name: admin, user: {client-certificate: ../sec1.pem, client-key: ../sec1-key.pem}}]",
    ),
];

/// Values of the environment variable `KUBECONFIG`.
pub(super) const LISTS: &[(&str, Expected)] = &[
    ("admin.conf", Works),
    (":missing:empty:admin.conf:admin.conf:", Works),
    ("admin.conf:token.conf:context.conf", Works),
    ("sub/user.conf:token.conf:admin.conf", Works),
    ("token.conf:admin.conf", Unsupported("token.conf: `token` is not supported")),
    ("context.conf:admin.conf", Invalid("context.conf: `current-context` does not match")),
    ("admin.conf:admin-key.pem", Invalid("admin-key.pem: this is not a kubeconfig")),
    ("missing", Invalid("missing: no such file")),
    ("client-key-data: $KEY", Invalid("instead of its path")),
    ("", Invalid("no kubeconfig was found")),
];

/// Client certificates and keys from `certificates.sh`, for both kube-apiserver and etcd.
pub(super) const IDENTITIES: &[(&str, &str, Expected)] = &[
    ("admin.pem", "admin-key.pem", Works), // PKCS #1, as from kubeadm
    ("admin.pem", "pkcs8-key.pem", Works),
    ("sec1.pem", "sec1-key.pem", Works),
    ("chain.pem", "leaf-key.pem", Works), // followed by its CA, as from k3s and RKE2
    ("parameters.pem", "parameters-key.pem", Works),
    ("p521.pem", "p521-key.pem", Works),
    ("ed25519.pem", "ed25519-key.pem", Works),
    ("v1.pem", "v1-key.pem", Works),
    ("text.pem", "admin-key.pem", Works),
    ("combined.pem", "combined.pem", Works),
    ("crlf.pem", "crlf.pem", Works),
    ("indented.pem", "indented.pem", Works),
    ("commented.pem", "commented.pem", Works),
    ("admin.pem", "with-public-key.pem", Works),
    ("admin.pem", "two-keys.pem", Works),
    ("admin.pem", "mislabeled-key.pem", Works),
    ("rsa1024.pem", "rsa1024-key.pem", Unsupported("use RSA with 2048")),
    ("admin.pem", "sec1-key.pem", Invalid("it belongs to another certificate")),
    ("admin.pem", "encrypted-key.pem", Invalid("without a passphrase")),
    ("admin.pem", "one-line-key.pem", Invalid("write it in PEM format")),
    ("admin.pem", "truncated-key.pem", Invalid("write it in PEM format")),
];
