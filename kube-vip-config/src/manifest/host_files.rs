//! Hides kubeadm's keys from a Pod that mounts their parent directory, and mounts the files that it needs.

use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use crate::settings::Settings;

/// kubeadm's certificates and keys.
pub(super) const PKI: &str = "/etc/kubernetes/pki";

/// The volume that covers [`PKI`].
pub(super) const PKI_MASK_VOLUME: &str = "pki-mask";

/// An empty directory. By creating it, the kubelet also creates a missing [`PKI`]; the runtime could not create that
/// mount point below a read-only mount.
pub(super) const MASK_SOURCE: &str = "/etc/kubernetes/pki/.kube-vip-mask";

/// The files in [`PKI`] that the settings name.
pub(super) fn settings_files(settings: &Settings) -> Vec<String> {
    let names = ["control_plane_health_check_ca_path", "etcdCACert", "etcdCert", "etcdKey"];
    names.iter().filter_map(|name| in_pki(Path::new(settings.text(name)))).collect()
}

/// The files in `/etc/kubernetes/pki` that a kubeconfig's current context refers to. `path` is that of the kubeconfig.
pub fn kubeconfig_files(path: &Path, text: &str) -> Vec<String> {
    let kubeconfig: Value = serde_saphyr::from_str(text).unwrap_or_default();
    let context = entry(&kubeconfig, "context", &kubeconfig["current-context"]);
    let cluster = entry(&kubeconfig, "cluster", &context["cluster"]);
    let user = entry(&kubeconfig, "user", &context["user"]);

    let references = [
        &cluster["certificate-authority"],
        &user["client-certificate"],
        &user["client-key"],
        &user["tokenFile"],
    ];
    let files = references.into_iter().filter_map(Value::as_str);
    files.filter_map(|file| in_pki(&path.with_file_name(file))).collect()
}

/// A kubeconfig's context, cluster or user; null if there is none of that name.
fn entry<'a>(kubeconfig: &'a Value, kind: &str, name: &Value) -> &'a Value {
    let mut entries = kubeconfig[format!("{kind}s")].as_array().into_iter().flatten();
    entries.find(|entry| entry["name"] == *name).map_or(&Value::Null, |entry| &entry[kind])
}

/// Resolves `.` and `..` in a path, and returns the result if it is inside [`PKI`], the host's directory of Kubernetes
/// certificates.
fn in_pki(path: &Path) -> Option<String> {
    let mut clean = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            clean.pop();
        } else {
            clean.push(component);
        }
    }
    clean.parent()?.starts_with(PKI).then(|| clean.display().to_string())
}

/// Adds read-only mounts of the host's `paths` to a Pod or DaemonSet. A directory's path ends with a slash.
pub fn mount_host_paths(object: &mut Value, paths: &[String]) {
    match object["kind"].as_str() {
        Some("Pod") => mount(&mut object["spec"], paths),
        Some("DaemonSet") => mount(&mut object["spec"]["template"]["spec"], paths),
        _ => {}
    }
}

/// Adds read-only mounts of the host's `paths` to a Pod spec, unless it has them already.
pub(super) fn mount(spec: &mut Value, paths: &[String]) {
    if paths.is_empty() {
        return;
    }

    let mut volumes = spec["volumes"].as_array().cloned().unwrap_or_default();
    let mut mounts = spec["containers"][0]["volumeMounts"].as_array().cloned().unwrap_or_default();
    for path in paths {
        if is_mounted(Path::new(path), &mounts) {
            continue;
        }
        if in_pki(Path::new(path)).is_some() {
            // A directory replaces the mounts of its files, which would not follow a renewal by rename.
            mounts.retain(|mount| !mount_point(mount).starts_with(path));
            make_mask_writable(&mut volumes, &mut mounts);
        }

        // With a type, the kubelet waits for a missing file. The runtime would create a directory in its place.
        let kind = if path.ends_with('/') { "Directory" } else { "File" };
        let name = format!("host-{}", volumes.len());
        volumes.push(json!({ "name": name, "hostPath": { "path": path, "type": kind } }));
        mounts.push(json!({ "name": name, "mountPath": path, "readOnly": true }));
    }

    // The volumes of replaced mounts are no longer needed.
    volumes.retain(|volume| mounts.iter().any(|mount| mount["name"] == volume["name"]));
    spec["volumes"] = volumes.into();
    spec["containers"][0]["volumeMounts"] = mounts.into();
}

fn mount_point(mount: &Value) -> &Path {
    Path::new(mount["mountPath"].as_str().unwrap_or_default())
}

/// Whether the Pod can already see `path` through one of its `mounts`.
///
/// An empty volume hides the [`PKI`] directory. A mount of a parent directory therefore counts only if its mount point
/// is inside `PKI`, on top of that volume.
fn is_mounted(path: &Path, mounts: &[Value]) -> bool {
    mounts
        .iter()
        .map(mount_point)
        .any(|point| path == point || (path.starts_with(point) && in_pki(point).is_some()))
}

/// Replaces the read-only volume that hides [`PKI`] with a writable `emptyDir`, so that the container runtime can
/// create mount points for single files in it.
///
/// The read-only volume also makes the kubelet create `PKI` on the host. That is no longer needed: the Pod now mounts a
/// file from that directory, and does not start until the file exists.
fn make_mask_writable(volumes: &mut [Value], mounts: &mut [Value]) {
    if let Some(volume) = volumes.iter_mut().find(|volume| volume["name"] == PKI_MASK_VOLUME) {
        *volume = json!({ "name": PKI_MASK_VOLUME, "emptyDir": {} });
    }
    if let Some(mount) = mounts.iter_mut().find(|mount| mount["name"] == PKI_MASK_VOLUME) {
        *mount = json!({ "name": PKI_MASK_VOLUME, "mountPath": PKI });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_masked_files_of_the_current_context_are_mounted() {
        let kubeconfig = "
current-context: used
contexts: [{name: used, context: {cluster: local, user: agent}}]
clusters: [{name: local, cluster: {certificate-authority: ./manifests/../pki/ca.crt}}]
users:
- {name: other, user: {client-key: pki/other.key}}
- {name: agent, user: {client-key: /etc/kubernetes/pki/agent.key, client-certificate: agent.crt}}";

        let files = kubeconfig_files(Path::new("/etc/kubernetes/admin.conf"), kubeconfig);
        assert_eq!(files, ["/etc/kubernetes/pki/ca.crt", "/etc/kubernetes/pki/agent.key"]);
    }
}
