# kube-apiserver 1.36.3 loaded each file, unless a comment says otherwise. It wrote a Secret with the first prefix.
text: |
  apiVersion: apiserver.config.k8s.io/v1
  kind: EncryptionConfiguration
  resources:
  - resources:
    - secrets
    providers:
    - aescbc:
        keys:
        - name: key1
          secret: AAAAAAAAAAAAAAAAAAAAAA==
    - kms:
        apiVersion: v2
        name: vault
        endpoint: unix:///run/kms.sock
expected:
  first_prefix: k8s:enc:aescbc:v1:key1
  socket: /run/kms.sock
rows:
- name: alias
  replace: {"name: key1": "name: &name key1", "name: vault": "name: *name"}
- name: null fields
  suffix: "      timeout: ~\n      cachesize:\n    identity: null\n"
- name: null resource
  replace: {"- secrets": "- secrets\n  -"}
- name: timeout
  suffix: "      timeout: 1m3s\n"
- name: wildcard
  replace: {secrets: "'*.'"}
- name: binary scalar
  replace: {key1: "!!binary a2V5MQ=="}
- name: aesgcm
  replace: {aescbc: aesgcm}
  expected: {first_prefix: "k8s:enc:aesgcm:v1:key1"}
- name: date as a name
  replace: {key1: "2026-01-02"}
  expected: {first_prefix: "k8s:enc:aescbc:v1:2026-01-02"}
- name: name that resembles a boolean
  replace: {key1: "oN"}
  expected: {first_prefix: "k8s:enc:aescbc:v1:oN"}
- name: name that resembles a number
  replace: {key1: "12e4567"}
  expected: {first_prefix: "k8s:enc:aescbc:v1:12e4567"}
- name: number with a string tag
  replace: {key1: "!!str 010"}
  expected: {first_prefix: "k8s:enc:aescbc:v1:010"}
- name: endpoint with one slash
  replace: {"///": /}
- name: endpoint with a host
  replace: {"///": //localhost/}
- name: endpoint with an uppercase scheme
  replace: {unix: UNIX}
- name: endpoint with an escape
  replace: {kms.sock: kms%2Esock}
- name: endpoint with a query
  replace: {kms.sock: "kms.sock?a=/b"}
- name: endpoint with a fragment
  replace: {kms.sock: "kms.sock#a"}

- name: Kubespray
  text: |
    kind: EncryptionConfig
    apiVersion: v1
    resources:
      - resources:
        - secrets

        providers:
        - secretbox:
            keys:
            - name: key
              secret: AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=
        - identity: {}
  expected: {first_prefix: "k8s:enc:secretbox:v1:key", socket: null}
- name: k3s and RKE2
  text: >-
    {"kind":"EncryptionConfiguration","apiVersion":"apiserver.config.k8s.io/v1","resources":[{"resources":["secrets"],
    "providers":[{"aescbc":{"keys":[{"name":"aescbckey-2026-01-02T03:04:05Z","secret":"AAAAAAAAAAAAAAAAAAAAAA=="}]}},
    {"identity":{}}]}]}
  expected: {first_prefix: "k8s:enc:aescbc:v1:aescbckey-2026-01-02T03:04:05Z", socket: null}
- name: Talos
  replace: {apiserver.config.k8s.io/v1: v1, EncryptionConfiguration: EncryptionConfig, "providers:": "providers:\n  "}

# kube-apiserver rejects these too.
- name: duplicate key
  suffix: "      name: other\n"
  refused: line 15, column 7 is a duplicate
- name: empty first document
  prefix: "---\n---\n"
  refused: not an EncryptionConfiguration
- name: boolean as a name
  replace: {key1: "on"}
  refused: enclose it in quotes
- name: number as a name
  replace: {key1: "010"}
  refused: enclose it in quotes
