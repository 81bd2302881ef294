//! Runs tests with the privileges of Go kube-vip's manifest, as after an image-only migration.

use std::cell::Cell;
use std::fs;

use anyhow::Result;

use crate::{Admin, ApiServer, Launch, User};

/// The permissions of Go kube-vip 1.2.3.
pub(crate) const GO_RBAC: &str = "\
apiVersion: v1
kind: ServiceAccount
metadata: {name: kube-vip, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: 'system:kube-vip-role'}
rules:
- apiGroups: ['']
  verbs: [get, list, watch, update]
  resources:
  - services
  - endpoints
  - nodes
- apiGroups: ['']
  verbs: [update]
  resources:
  - services/status
- apiGroups: ['']
  verbs: [patch]
  resources:
  - nodes
- apiGroups: ['']
  verbs: [list]
  resources:
  - pods
- apiGroups: [coordination.k8s.io]
  verbs: [get, list, watch, update, create]
  resources:
  - leases
- apiGroups: [discovery.k8s.io]
  verbs: [get, list, watch, update]
  resources:
  - endpointslices
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: 'system:kube-vip-binding'}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: 'system:kube-vip-role'}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
";

thread_local! {
    static WITHOUT_BPF: Cell<bool> = Cell::new(std::env::var_os("KUBE_VIP_WITHOUT_BPF").is_some());
}

/// Runs a test whose managers have Go kube-vip's capabilities. [`ControlPlane`](crate::ControlPlane) and
/// [`Services`](crate::Services) also grant only its RBAC permissions, and the latter starts kube-proxy.
pub fn without_bpf(test: impl FnOnce() -> Result<()>) -> Result<()> {
    let before = WITHOUT_BPF.replace(true);
    let result = test();
    WITHOUT_BPF.set(before);
    result
}

/// False within [`without_bpf`], or if `KUBE_VIP_WITHOUT_BPF` is set.
pub fn has_bpf() -> bool {
    !WITHOUT_BPF.get()
}

pub(crate) fn manager() -> Launch {
    let launch = Launch::default().manager();
    if has_bpf() { launch } else { launch.without_programs() }
}

/// Creates a service account with Go kube-vip's permissions.
pub fn go_account(server: &ApiServer, admin: &Admin) -> Result<User> {
    admin.apply(GO_RBAC)?;
    let path = server.credentials().file("go-token");
    fs::write(&path, admin.token("kube-system", "kube-vip")?)?;
    Ok(User::Token(path))
}
