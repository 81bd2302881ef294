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
    names.iter().filter_map(|name| path_in_pki(Path::new(settings.text(name)))).collect()
}

/// The files in `/etc/kubernetes/pki` that a kubeconfig's current context refers to. `path` is that of the kubeconfig.
pub fn kubeconfig_files(path: &Path, text: &str) -> Vec<String> {
    let kubeconfig: Value = serde_saphyr::from_str(text).unwrap_or_default();
    let context = find_named_entry(&kubeconfig, "context", &kubeconfig["current-context"]);
    let cluster = find_named_entry(&kubeconfig, "cluster", &context["cluster"]);
    let user = find_named_entry(&kubeconfig, "user", &context["user"]);

    let references = [
        &cluster["certificate-authority"],
        &user["client-certificate"],
        &user["client-key"],
        &user["tokenFile"],
    ];
    let files = references.into_iter().filter_map(Value::as_str);
    // A relative path starts at the kubeconfig's directory.
    files.filter_map(|file| path_in_pki(&path.with_file_name(file))).collect()
}

/// Finds a kubeconfig's context, cluster or user by name, and returns its settings; null if there is none. `kind` is
/// the singular: the list `users`, for example, has entries of the form `{name: .., user: {..}}`.
fn find_named_entry<'a>(kubeconfig: &'a Value, kind: &str, name: &Value) -> &'a Value {
    let Some(entries) = kubeconfig[format!("{kind}s")].as_array() else { return &Value::Null };
    match entries.iter().find(|entry| entry["name"] == *name) {
        Some(entry) => &entry[kind],
        None => &Value::Null,
    }
}

/// Resolves `.` and `..` in a path, and returns the result if it is inside [`PKI`], the host's directory of Kubernetes
/// certificates.
fn path_in_pki(path: &Path) -> Option<String> {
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
        Some("Pod") => mount_in_spec(&mut object["spec"], paths),
        Some("DaemonSet") => mount_in_spec(&mut object["spec"]["template"]["spec"], paths),
        _ => {}
    }
}

/// Adds read-only mounts of the host's `paths` to a Pod spec with one container, unless it can see them already. A
/// directory's path ends with a slash.
pub(super) fn mount_in_spec(spec: &mut Value, paths: &[String]) {
    if paths.is_empty() {
        return;
    }

    let mut volumes = spec["volumes"].as_array().cloned().unwrap_or_default();
    let mut mounts = spec["containers"][0]["volumeMounts"].as_array().cloned().unwrap_or_default();
    for path in paths {
        if !is_mounted(Path::new(path), &mounts) {
            add_mount(path, &mut volumes, &mut mounts);
        }
    }

    // A directory's mount may have replaced the mounts of files in it. Their volumes are no longer needed.
    volumes.retain(|volume| mounts.iter().any(|mount| mount["name"] == volume["name"]));
    spec["volumes"] = volumes.into();
    spec["containers"][0]["volumeMounts"] = mounts.into();
}

/// Adds a `hostPath` volume for `path`, and a read-only mount of it at the same path in the container.
///
/// An empty volume hides the host's directory [`PKI`] from the Pod. A path inside that directory is mounted on top of
/// the empty volume.
fn add_mount(path: &str, volumes: &mut Vec<Value>, mounts: &mut Vec<Value>) {
    if path_in_pki(Path::new(path)).is_some() {
        // If `path` is a directory, it replaces the mounts of single files in it. Those would keep showing the old file
        // when a certificate is renewed by renaming a new one over it.
        mounts.retain(|mount| !mount_point(mount).starts_with(path));
        // The container runtime must create the mount point inside the empty volume.
        make_pki_volume_writable(volumes, mounts);
    }

    // With a type, the kubelet waits for a missing file. Otherwise the runtime would create a directory there.
    let kind = if path.ends_with('/') { "Directory" } else { "File" };
    let name = format!("host-{}", volumes.len());
    volumes.push(json!({ "name": name, "hostPath": { "path": path, "type": kind } }));
    mounts.push(json!({ "name": name, "mountPath": path, "readOnly": true }));
}

fn mount_point(mount: &Value) -> &Path {
    Path::new(mount["mountPath"].as_str().unwrap_or_default())
}

/// Whether the Pod can already see `path` through one of its `mounts`: a mount of exactly that path, or of a parent
/// directory inside [`PKI`].
///
/// Other parent directories are not counted. One that is above `PKI`, the host's directory of Kubernetes certificates,
/// shows nothing in it, because an empty volume hides `PKI`.
fn is_mounted(path: &Path, mounts: &[Value]) -> bool {
    mounts
        .iter()
        .map(mount_point)
        .any(|point| path == point || (path.starts_with(point) && path_in_pki(point).is_some()))
}

/// Replaces the mask, the read-only volume that hides the host's certificates in [`PKI`], with a writable `emptyDir`.
/// The container runtime can then create mount points for single files in it.
///
/// This loses a side effect of the mask: the kubelet no longer creates a missing `PKI` on the host. That is safe,
/// because a Pod that mounts a file from there does not start until the file exists.
fn make_pki_volume_writable(volumes: &mut [Value], mounts: &mut [Value]) {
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
