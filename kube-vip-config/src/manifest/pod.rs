//! A Pod, for the kubelet's directory of static Pods or inside of a DaemonSet.

use serde_json::{Value, json};

use super::environment::environment;
use super::{capabilities, image, is_raft, namespace};
use crate::instance;
use crate::settings::{Origin, Settings};

/// Where kubeadm keeps its files, and the one among them that the agent takes unless told otherwise.
const KUBERNETES: &str = "/etc/kubernetes";
const KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// What a manifest says besides the settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The container's image.
    pub image: String,
    /// The Pod uses its service account, not a kubeconfig of the host.
    pub in_cluster: bool,
    /// It may load kernel programs, and keeps them on the host.
    pub bpf: bool,
}

/// The Pod.
///
/// # Errors
/// The image's name is none.
pub fn pod(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let mut metadata = json!({ "name": NAME, "namespace": namespace(settings) });
    annotate(&mut metadata, options);
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": spec(settings, options)?,
        "status": {},
    }))
}

/// The Pod's name, and its container's.
const NAME: &str = "kube-vip";

/// What Kubernetes before 1.30 reads instead of the container's `appArmorProfile`.
pub(super) fn annotate(metadata: &mut Value, options: &Options) {
    if options.bpf {
        let profile = format!("container.apparmor.security.beta.kubernetes.io/{NAME}");
        metadata["annotations"] = json!({ profile: "unconfined" });
    }
}

pub(super) fn spec(settings: &Settings, options: &Options) -> anyhow::Result<Value> {
    let volumes = volumes(settings, options);
    let mut variables = environment(settings, options);
    let keeps = settings.value("vip_keeponexit");
    if options.bpf || keeps.is_changed() {
        // What stays on the host is for the next container, unless somebody says otherwise.
        let text = if keeps.origin == Origin::Default { "true" } else { &keeps.text };
        variables.push(json!({ "name": "vip_keeponexit", "value": text }));
    }
    let mut container = json!({
        "args": ["manager"],
        "env": variables,
        "image": image(&options.image)?,
        "imagePullPolicy": "IfNotPresent",
        "name": NAME,
        "resources": {},
        "securityContext": security(settings, options.bpf),
    });
    if options.bpf {
        container["livenessProbe"] = liveness(settings);
        container["resources"] = resources(settings);
    }
    let mut spec = json!({ "hostNetwork": true });
    if options.in_cluster {
        spec["serviceAccountName"] = json!("kube-vip");
    } else {
        // The API server's certificate names it so.
        spec["hostAliases"] = json!([{ "hostnames": ["kubernetes"], "ip": "127.0.0.1" }]);
    }
    if !volumes.is_empty() {
        container["volumeMounts"] = volumes.iter().map(Volume::mount).collect();
        spec["volumes"] = volumes.iter().map(Volume::source).collect();
    }
    spec["containers"] = json!([container]);
    Ok(spec)
}

/// Most of the memory are maps, which have their size from the beginning. An update may need them twice
/// for a moment. No limit for the processor: an owner that is held up loses its addresses.
fn resources(settings: &Settings) -> Value {
    let (usual, most) =
        if settings.is_on("svc_enable") { ("128Mi", "1Gi") } else { ("64Mi", "256Mi") };
    json!({ "limits": { "memory": most }, "requests": { "cpu": "100m", "memory": usual } })
}

/// Asks the agent itself, at its socket: a port of the host may be another program's, and whoever
/// reaches it could have the agent restarted.
fn liveness(settings: &Settings) -> Value {
    let instance = instance::file_name(settings.instance());
    json!({
        "exec": { "command": ["/kube-vip", "status", "--alive", "--instance", instance] },
        "failureThreshold": 3,
        "periodSeconds": 20,
        "timeoutSeconds": 10,
    })
}

/// A path of the host in the container.
struct Volume<'a> {
    name: &'a str,
    host: &'a str,
    path: &'a str,
    /// What has to be there; nothing is looked at unless said.
    kind: Option<&'a str>,
    read_only: bool,
}

impl Volume<'_> {
    fn mount(&self) -> Value {
        let mut mount = json!({ "mountPath": self.path, "name": self.name });
        if self.read_only {
            mount["readOnly"] = json!(true);
        }
        mount
    }

    fn source(&self) -> Value {
        let mut source = json!({ "hostPath": { "path": self.host }, "name": self.name });
        if let Some(kind) = self.kind {
            source["hostPath"]["type"] = json!(kind);
        }
        source
    }
}

fn volumes<'a>(settings: &'a Settings, options: &Options) -> Vec<Volume<'a>> {
    let mut volumes = Vec::new();
    let volume = |name, host, path| Volume { name, host, path, kind: None, read_only: false };
    if !options.in_cluster {
        volumes.push(match settings.text("k8s_config_file") {
            // A file that kubeadm has yet to make would be made a directory by the container's runtime,
            // and the one that is there may be replaced.
            KUBECONFIG => {
                Volume { read_only: true, ..volume("kubeconfig", KUBERNETES, KUBERNETES) }
            }
            host => Volume { read_only: true, ..volume("kubeconfig", host, KUBECONFIG) },
        });
    }
    if options.bpf {
        // Programs and maps are pinned in the one, so that they outlive the container. By the other
        // one processes on the host reach virtual IPs.
        volumes.push(volume("bpffs", "/sys/fs/bpf", "/sys/fs/bpf"));
        let cgroup = volume("cgroup", "/sys/fs/cgroup", "/host/cgroup");
        volumes.push(Volume { read_only: true, ..cgroup });
        // Locks against other agents on the host, and what `kube-vip status` asks there.
        let kind = Some("DirectoryOrCreate");
        volumes.push(Volume { kind, ..volume("run", "/run/kube-vip", "/run/kube-vip") });
    }
    if is_raft(settings) {
        // What a node has promised outlives its container, or another could be promised the same.
        let path = settings.text("vip_statedir");
        let kind = Some("DirectoryOrCreate");
        volumes.push(Volume { kind, ..volume("state", path, path) });
    }
    volumes
}

fn security(settings: &Settings, bpf: bool) -> Value {
    // The Go program writes kernel parameters for it.
    if !bpf && settings.text("lb_fwdmethod") == "masquerade" {
        return json!({ "privileged": true });
    }
    let more = if bpf { capabilities::FOR_PROGRAMS } else { &[] };
    let add: Vec<&str> = capabilities::ALWAYS.iter().chain(more).copied().collect();
    let mut security = json!({ "capabilities": { "add": add, "drop": ["ALL"] } });
    if bpf {
        // The usual profiles of either forbid to pin anything in bpffs, SELinux's to load programs too.
        // Where a host has none of them these lines do nothing.
        security["appArmorProfile"] = json!({ "type": "Unconfined" });
        security["seLinuxOptions"] = json!({ "level": "s0", "type": "spc_t" });
        security["readOnlyRootFilesystem"] = json!(true);
    }
    security
}
