//! Generates the static Pod manifest and the DaemonSet's Pod template.

use serde_json::{Value, json};

use super::environment::{arguments, environment};
use super::host_files::{self, MASK_SOURCE, PKI, PKI_MASK_VOLUME};
use super::{capabilities, image, is_raft, namespace, object_name};
use crate::instance;
use crate::settings::Settings;

/// kubeadm's configuration directory.
const KUBERNETES_DIR: &str = "/etc/kubernetes";
const DEFAULT_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// Manifest options that are not agent settings.
#[derive(Clone, Debug)]
pub struct Options {
    pub image: String,
    /// The Pod uses its service account, not a kubeconfig of the host.
    pub in_cluster: bool,
    /// Allow the Pod to load eBPF programs and pin them on the host.
    pub bpf: bool,
}

/// Builds the static Pod manifest.
///
/// # Errors
/// The image name is invalid.
pub fn pod(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let name = object_name(settings, NAME);
    let mut metadata = json!({ "name": name, "namespace": namespace(settings) });
    add_apparmor_annotation(&mut metadata, options);

    let mut spec = pod_spec(settings, options)?;
    if options.bpf && !options.in_cluster {
        // API servers before 1.30 reject this field. It is safe in a static Pod, because only the kubelet reads that,
        // and it ignores fields that it does not know.
        let container = &mut spec["containers"][0];
        container["securityContext"]["appArmorProfile"] = json!({ "type": "Unconfined" });
    }

    Ok(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": spec,
        "status": {},
    }))
}

/// The container's name, and the default for the Pod and its service account.
const NAME: &str = "kube-vip";

/// Adds the annotation that runs an eBPF agent without AppArmor's default profile, which forbids pinning in bpffs.
///
/// An annotation is used because API servers before 1.30 reject the field `appArmorProfile`. Later ones derive the
/// field from it.
pub(super) fn add_apparmor_annotation(metadata: &mut Value, options: &Options) {
    if options.bpf {
        let profile = format!("container.apparmor.security.beta.kubernetes.io/{NAME}");
        metadata["annotations"] = json!({ profile: "unconfined" });
    }
}

/// The Pod spec that the static Pod and the DaemonSet share. With `in_cluster`, the agent authenticates with a service
/// account; otherwise it uses the host's kubeconfig and certificates.
pub(super) fn pod_spec(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let volumes = volumes(settings, options);
    let mut container = agent_container(settings, options)?;

    let mut spec = json!({ "hostNetwork": true });
    if options.in_cluster {
        spec["serviceAccountName"] = json!(object_name(settings, NAME));
    } else {
        // The agent reaches the host's API server by this name, for which its certificate is valid.
        spec["hostAliases"] = json!([{ "hostnames": ["kubernetes"], "ip": "127.0.0.1" }]);
    }

    if !volumes.is_empty() {
        container["volumeMounts"] = volumes.iter().map(Volume::mount).collect();
        spec["volumes"] = volumes.iter().map(Volume::source).collect();
    }
    spec["containers"] = json!([container]);

    if !options.in_cluster {
        let certificate_files = host_files::settings_files(settings);
        host_files::mount_in_spec(&mut spec, &certificate_files);
    }
    Ok(spec)
}

/// The agent's container, without its volume mounts. Fails if the image name is invalid.
fn agent_container(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let mut container = json!({
        "args": arguments(settings),
        "env": environment(settings, options),
        "image": image(&options.image)?,
        "imagePullPolicy": "IfNotPresent",
        "name": NAME,
        "resources": {},
        "securityContext": security_context(settings, options),
    });

    if options.bpf {
        container["livenessProbe"] = liveness_probe(settings);
        container["resources"] = resources(settings);
    }
    Ok(container)
}

/// The container's resource requests and limits.
///
/// Memory is mostly preallocated eBPF maps, which an upgrade may briefly double. There is no CPU limit, because a
/// throttled agent would lose its VIPs.
fn resources(settings: &Settings) -> Value {
    let (request, limit) =
        if settings.is_on("svc_enable") { ("128Mi", "1Gi") } else { ("64Mi", "256Mi") };
    json!({ "limits": { "memory": limit }, "requests": { "cpu": "100m", "memory": request } })
}

/// The container's liveness probe, which asks the agent over its Unix socket. A TCP port on the host is avoided,
/// because it might belong to another process, or be flooded to force a restart.
fn liveness_probe(settings: &Settings) -> Value {
    let instance = instance::file_name(settings.instance());
    json!({
        "exec": { "command": ["/kube-vip", "status", "--alive", "--instance", instance] },
        "failureThreshold": 3,
        "periodSeconds": 20,
        "timeoutSeconds": 10,
    })
}

/// A `hostPath` volume and its mount.
struct Volume<'a> {
    name: &'a str,
    host_path: &'a str,
    mount_path: &'a str,
    /// The `hostPath` type; `None` skips the kubelet's check.
    kind: Option<&'a str>,
    read_only: bool,
}

impl<'a> Volume<'a> {
    fn new(name: &'a str, host_path: &'a str, mount_path: &'a str) -> Self {
        Self { name, host_path, mount_path, kind: None, read_only: false }
    }

    fn read_only(self) -> Self {
        Self { read_only: true, ..self }
    }

    fn created_if_missing(self) -> Self {
        Self { kind: Some("DirectoryOrCreate"), ..self }
    }

    fn mount(&self) -> Value {
        let mut mount = json!({ "mountPath": self.mount_path, "name": self.name });
        if self.read_only {
            mount["readOnly"] = json!(true);
        }
        mount
    }

    fn source(&self) -> Value {
        let mut source = json!({ "hostPath": { "path": self.host_path }, "name": self.name });
        if let Some(kind) = self.kind {
            source["hostPath"]["type"] = json!(kind);
        }
        source
    }
}

/// The host paths that the agent needs: its kubeconfig, those for eBPF, and the Raft state.
fn volumes<'a>(settings: &'a Settings, options: &Options) -> Vec<Volume<'a>> {
    let mut volumes = Vec::new();
    if !options.in_cluster {
        volumes.extend(kubeconfig_volumes(settings.text("k8s_config_file")));
    }

    if options.bpf {
        // Pins in bpffs outlive the container. The cgroup mount enables socket load balancing for host processes.
        volumes.push(Volume::new("bpffs", "/sys/fs/bpf", "/sys/fs/bpf"));
        volumes.push(Volume::new("cgroup", "/sys/fs/cgroup", "/host/cgroup").read_only());
        // Holds the host-wide instance locks and the status socket.
        volumes.push(Volume::new("run", "/run/kube-vip", "/run/kube-vip").created_if_missing());
    }

    if is_raft(settings) {
        // Raft state must outlive the container, or a node could vote twice.
        let path = settings.text("vip_statedir");
        volumes.push(Volume::new("state", path, path).created_if_missing());
    }
    volumes
}

/// The volumes that show the host's `kubeconfig` to the Pod, at the default path.
fn kubeconfig_volumes(kubeconfig: &str) -> Vec<Volume<'_>> {
    if kubeconfig != DEFAULT_KUBECONFIG {
        return vec![Volume::new("kubeconfig", kubeconfig, DEFAULT_KUBECONFIG).read_only()];
    }

    // Mount the whole directory: the runtime would create a missing file as a directory, and kubeadm may replace the
    // file. An empty directory on top of `pki` hides the cluster's private keys, which are in there too.
    vec![
        Volume::new("kubeconfig", KUBERNETES_DIR, KUBERNETES_DIR).read_only(),
        Volume::new(PKI_MASK_VOLUME, MASK_SOURCE, PKI).read_only().created_if_missing(),
    ]
}

/// The container's `securityContext`: the capabilities for networking and, with `options.bpf`, what it takes to load
/// eBPF programs.
fn security_context(settings: &Settings, options: &Options) -> Value {
    // A manifest without eBPF imitates that of Go kube-vip, which needs privileges to set sysctls in masquerade mode.
    if !options.bpf && settings.text("lb_fwdmethod") == "masquerade" {
        return json!({ "privileged": true });
    }

    let mut added = capabilities::ALWAYS.to_vec();
    if options.bpf {
        added.extend_from_slice(capabilities::FOR_PROGRAMS);
    }

    let mut context = json!({ "capabilities": { "add": added, "drop": ["ALL"] } });
    if options.bpf {
        // The default SELinux policy forbids loading and pinning programs. Hosts without SELinux ignore this field.
        context["seLinuxOptions"] = json!({ "level": "s0", "type": "spc_t" });
        context["readOnlyRootFilesystem"] = json!(true);
    }
    context
}
