# Each manifest was decoded and expanded with the Go functions that kubelet calls. Its command was then run with
# kube-apiserver 1.34.3, which logs its flags. The host paths follow the documentation of the Pod API.
text: |
  apiVersion: v1
  kind: Pod
  metadata:
    name: kube-apiserver
  spec:
    volumes:
    - name: host
      hostPath:
        path: /srv
    containers:
    - name: kube-apiserver
      image: kube-apiserver
      volumeMounts:
      - name: host
        mountPath: /enc
      command:
      - kube-apiserver
      - --etcd-servers=http://a
      - --encryption-provider-config=/enc/a.yaml
expected:
  file: /srv/a.yaml
  etcd_servers: http://a
  etcd_prefix: null
  user: null
  is_editable: true
rows:
- name: duplicate key
  replace: {"path: /srv": "path: /other\n      path: /srv"}
- name: merge key after a field
  replace: {"path: /srv": "path: /other\n      <<: {path: /srv}"}
- name: list that a sidecar shares
  replace: {"volumeMounts:": "volumeMounts: &mounts"}
  suffix: "  - {name: sidecar, image: a, volumeMounts: *mounts}\n"
- name: flow style
  replace: {"\n    - name: host\n      mountPath: /enc": " [{name: host, mountPath: /enc}]"}
- name: null fields
  suffix: "    args:\n    env: ~\n    securityContext: null\n"
- name: octal user
  suffix: "    securityContext: {runAsUser: 0100}\n"
  expected: {user: [64, [0]]}
- name: fsGroup
  suffix: "  securityContext: {runAsUser: 1, fsGroup: 2}\n"
  expected: {user: [1, [0, 2]]}
- name: sidecar first
  replace: {"containers:": "containers:\n  - {name: sidecar, image: a, command: [sleep, --etcd-prefix=/b]}"}

- name: only args
  replace: {"command:": "args:"}
- name: value in the next word
  replace: {"=": "\n    - "}
- name: value that starts with a dash
  suffix: "    args: [--etcd-prefix, -a]\n"
  expected: {etcd_prefix: -a}
- name: underscores
  replace: {etcd-servers: etcd_servers}
- name: repeated flag
  suffix: "    - --encryption-provider-config=/enc/b.yaml\n"
  expected: {file: /srv/b.yaml}
- name: repeated list
  suffix: "    - --etcd-servers=http://b\n    - --etcd-servers=\n"
  expected: {etcd_servers: "http://a,http://b"}
- name: quoted list item
  replace: {"http://a": '"http://a"'}
- name: empty prefix
  suffix: "    - --etcd-prefix=\n"
  expected: {etcd_prefix: ""}
- name: boolean without a value
  suffix: "    - --encryption-provider-config-automatic-reload\n"
- name: capitalized boolean, as Ansible renders it
  suffix: "    - --encryption-provider-config-automatic-reload=True\n"

- name: variables
  replace: {a.yaml: $(B)}
  suffix: "    env: [{name: A, value: a}, {name: B, value: $(A).yaml}]\n"
- name: flag in a variable
  suffix: "    - $(A)\n    env: [{name: A, value: --etcd-prefix=/a}]\n"
  expected: {etcd_prefix: /a}
- name: dollar signs
  suffix: "    - --etcd-prefix=/$$a$b\n"
  expected: {etcd_prefix: /$a$b}
- name: subPath
  replace: {"mountPath: /enc": "mountPath: /enc\n      subPath: a"}
  expected: {file: /srv/a/a.yaml}
- name: subPathExpr
  replace: {"mountPath: /enc": "mountPath: /enc\n      subPathExpr: $(A)"}
  suffix: "    env: [{name: A, value: a}]\n"
  expected: {file: /srv/a/a.yaml}
- name: relative path
  replace: {/enc/a.yaml: ../enc/a.yaml}
  suffix: "    workingDir: /tmp\n"

- name: wrapper
  replace: {"- kube-apiserver": "- env\n    - kube-apiserver"}
  expected: {is_editable: false}
- name: shell with quotes and a comment
  replace:
    "- kube-apiserver": "- sh\n    - -c\n    - |\n      exec kube-apiserver"
    "\n    - --": " \\\n      --"
    /enc/a.yaml: "'/enc/a.yaml' # --etcd-prefix=/old"
  expected: {is_editable: false}

- name: RKE2, which mounts single files
  replace:
    "- kube-apiserver": "- kube-apiserver\n    args:"
    "mountPath: /enc": "mountPath: /enc/a.yaml"
    /srv: "/srv/a.yaml\n      type: File"
- name: Talos, which takes the address from a variable
  replace: {"- kube-apiserver": "- /usr/local/bin/kube-apiserver\n    - --advertise-address=$(POD_IP)"}
  suffix: "    env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]\n"

# Kubernetes accepts these, but the manifest alone does not show their meaning.
- name: valueFrom in a needed flag
  suffix: "    - --etcd-prefix=$(A)\n    env: [{name: A, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]\n"
  refused: --etcd-prefix depends on
- name: valueFrom in subPathExpr
  replace: {"mountPath: /enc": "mountPath: /enc\n      subPathExpr: $(A)"}
  suffix: "    env: [{name: A, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]\n"
  refused: replace it with `subPath`
- name: shell variable in a needed flag
  replace: {"- kube-apiserver": "- sh\n    - -c\n    - kube-apiserver --etcd-prefix=$HOME", "\n    - --": " --"}
  refused: --etcd-prefix depends on
- name: flags in a shell variable
  replace: {"- kube-apiserver": "- sh\n    - -c\n    - kube-apiserver $FLAGS", "\n    - --": " --"}
  refused: list all flags
- name: flags in a script
  replace: {"- kube-apiserver": "- /start.sh", "- --": "# --"}
  refused: list all flags
