//! `kube-vip manifest` and `kube-vip kubeadm`: print Kubernetes manifests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::ensure;

use super::flags::enable_flag;
use super::output;
use crate::manifest::{self, DEFAULT_IMAGE, Feature, Options, Rbac, to_yaml};
use crate::settings::{self, Flags, Origin, Settings};
use crate::text::words;

/// Print a Kubernetes manifest that runs kube-vip with these settings
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip manifest pod --interface eth0 --address 192.168.0.40 --controlplane --arp \\
    --leaderElection > /etc/kubernetes/manifests/kube-vip.yaml
  kube-vip manifest install --pool 192.168.0.200-192.168.0.220 | kubectl apply -f -
  kube-vip manifest rbac | kubectl apply -f -")]
pub(super) struct Manifest {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Print all that LoadBalancer Services need: RBAC, address pools, and agents on all nodes
    #[command(mut_args = Flags::hide, after_help = "\
Also takes the settings of `kube-vip manager`; its --help lists them. Beside another load balancer:
  --installation NAME  Use separate objects, Leases, ports and the loadBalancerClass kube-vip.io/NAME
  --takeOver           Serve its Services as soon as it stops

Examples:
  kube-vip manifest install --installation main --pool 192.168.0.200-192.168.0.220 | kubectl apply -f -
  kube-vip manifest install --pool 10.0.0.0/28 --pool 'dmz={addresses: 10.0.8.0/28, autoAssign: false}'
  kube-vip manifest install --metallb | kubectl apply -f -")]
    Install(Box<Install>),
    /// Print a static Pod for /etc/kubernetes/manifests on each control plane node
    #[command(after_long_help = settings::help("\
Example:
  kube-vip manifest pod --interface eth0 --address 192.168.0.40 --controlplane --services --arp \\
    --leaderElection | tee /etc/kubernetes/manifests/kube-vip.yaml"))]
    Pod(Box<Common>),
    /// Print a DaemonSet for an existing cluster
    #[command(after_long_help = settings::help("\
Example:
  kube-vip manifest daemonset --interface eth0 --address 192.168.0.40 --inCluster --taint \\
    --controlplane --arp --leaderElection | kubectl apply -f -"))]
    Daemonset(Box<Daemonset>),
    /// Print the RBAC resources for --inCluster Pods. Pass the DaemonSet's flags for minimal permissions, or --noBPF
    /// for those of Go kube-vip
    #[command(mut_args = Flags::hide, after_help = "\
Also takes the settings of `kube-vip manager`; its --help lists them.

Examples:
  kube-vip manifest rbac | kubectl apply -f -
  kube-vip manifest rbac --features events,pools
  kube-vip manifest rbac --services --arp --features events")]
    Rbac(Box<RbacArgs>),
}

#[derive(Debug, clap::Args)]
struct Common {
    /// Use the Pod's service account (`kube-vip manifest rbac`) instead of the host's kubeconfig
    #[arg(long = "inCluster", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    in_cluster: bool,

    /// Container image; the tag defaults to this binary's version
    #[arg(long, value_name = "NAME", env = "KUBE_VIP_IMAGE", default_value = DEFAULT_IMAGE)]
    image: String,

    /// Request only Go kube-vip's privileges, so the manifest works with either image. Balancing then uses nftables,
    /// which hides client addresses
    #[arg(long = "noBPF", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    no_bpf: bool,

    /// A file of the node, or a directory with a trailing slash, to mount read-only; may be repeated. For files in
    /// /etc/kubernetes/pki, which is hidden from the Pod
    #[arg(long, value_name = "PATH", value_parser = host_path)]
    mount: Vec<String>,

    #[command(flatten)]
    flags: Flags,
}

#[derive(Debug, clap::Args)]
pub(super) struct Install {
    /// A pool's ranges or CIDRs, or its definition in YAML; may be repeated. The default name is `default`
    #[arg(long, value_name = "[NAME=]ADDRESSES")]
    pool: Vec<String>,

    /// Grant no access to Pods, and updates of only this installation's Leases. Rules out egress and Leases per Service
    #[arg(long = "narrowRoles", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    narrow_roles: bool,

    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct Daemonset {
    /// Run only on control plane nodes and tolerate their taints
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    taint: bool,

    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct RbacArgs {
    /// A Role for one namespace, instead of a ClusterRole
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    role: bool,

    /// A RoleBinding for one namespace, instead of a ClusterRoleBinding
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    rolebinding: bool,

    /// Optional features to grant RBAC permissions for (comma-separated)
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FEATURE,…")]
    features: Vec<Feature>,

    #[command(flatten)]
    common: Common,
}

/// Print a static Pod for a kubeadm control plane
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip kubeadm init --interface eth0 --address 192.168.0.40 --controlplane --arp \\
    --leaderElection | tee /etc/kubernetes/manifests/kube-vip.yaml
  kubeadm init --control-plane-endpoint 192.168.0.40:6443 --upload-certs")]
pub(super) struct Kubeadm {
    #[command(subcommand)]
    when: KubeadmPhase,
}

#[derive(Debug, clap::Subcommand)]
enum KubeadmPhase {
    /// Print the manifest for the first node, before `kubeadm init`
    #[command(after_long_help = settings::help("\
Example:
  kube-vip kubeadm init --interface eth0 --address 192.168.0.40 --controlplane --arp"))]
    Init(Box<Common>),
    /// Print the manifest for an additional node, before `kubeadm join`
    #[command(after_long_help = settings::help("\
Example:
  kube-vip kubeadm join --interface eth0 --address 192.168.0.40 --controlplane --arp"))]
    Join(Box<Join>),
}

#[derive(Debug, clap::Args)]
struct Join {
    /// Has no effect: the agent waits for the kubeconfig that `kubeadm join` writes
    #[arg(long, value_name = "FILE", default_value = "/etc/kubernetes/admin.conf")]
    config: PathBuf,

    #[command(flatten)]
    common: Common,
}

impl Manifest {
    pub(super) fn run(self) -> anyhow::Result<()> {
        output::print(self.yaml(settings::load)?)
    }

    /// Renders the manifest. `load` resolves the flags to effective settings.
    fn yaml(self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<String> {
        let documents = match self.action {
            Action::Install(install) => {
                let (_, documents) = install.resolve_with(load)?;
                documents
            }
            Action::Pod(common) => {
                let settings = common.settings(load)?;
                vec![common.pod(&settings)?]
            }
            Action::Daemonset(daemonset) => daemonset.documents(load)?,
            Action::Rbac(rbac) => rbac.documents(load)?,
        };
        Ok(to_yaml(&documents))
    }
}

impl Daemonset {
    /// Builds the DaemonSet, and the Secret with its passwords. `load` resolves the flags to effective settings.
    fn documents(
        &self,
        load: impl Fn(&Flags) -> Settings,
    ) -> anyhow::Result<Vec<serde_json::Value>> {
        let Self { taint, common } = self;
        let settings = common.settings(load)?;

        let mut daemon_set = manifest::daemonset(&settings, &common.options(), *taint)?;
        manifest::mount_host_paths(&mut daemon_set, &common.host_paths(&settings));
        Ok(manifest::with_secret(daemon_set, &settings))
    }
}

impl RbacArgs {
    /// Builds the RBAC objects. `load` resolves the flags to effective settings.
    fn documents(
        self,
        load: impl Fn(&Flags) -> Settings,
    ) -> anyhow::Result<Vec<serde_json::Value>> {
        let Self { role, rolebinding: role_binding, features, common } = self;
        let settings = valid(load(&common.flags))?;

        // A manifest with `--noBPF` must also work with Go kube-vip, which needs other permissions.
        let for_go_kube_vip = common.no_bpf;
        let rbac = Rbac { role, role_binding, features, of_old: for_go_kube_vip };
        Ok(manifest::rbac(&settings, &rbac))
    }
}

impl Install {
    /// The agents' effective settings, and the objects to apply.
    pub(super) fn resolve(self) -> anyhow::Result<(Settings, Vec<serde_json::Value>)> {
        self.resolve_with(settings::load)
    }

    /// Returns the agents' effective settings, and the objects that install them. `load` turns flags into settings.
    fn resolve_with(
        self,
        load: impl Fn(&Flags) -> Settings,
    ) -> anyhow::Result<(Settings, Vec<serde_json::Value>)> {
        let pools = self.pools()?;
        let user_settings = load(&self.common.flags);
        ensure!(
            !user_settings.is_on("cp_enable"),
            "--controlplane: these agents run on all nodes; use `manifest pod` or `manifest daemonset --taint` for the control plane"
        );

        // The agents run with the user's flags plus this command's defaults.
        let mut flags = self.flags_with_defaults(&user_settings);
        let settings = load(&flags);
        settings.manager().map_err(|problems| output::report_problems(&problems))?;
        warn_of_ignored_settings(&settings);

        let options = Options { in_cluster: true, ..self.common.options() };
        let mut documents = if self.narrow_roles {
            manifest::install_narrow(&settings, &options, &pools)?
        } else {
            // The RBAC rules also permit a Lease for each Service, although these settings may not need that yet. The
            // agents start to use such Leases when a pool is later limited to some nodes.
            enable_flag(&mut flags, "perServiceElectionOnDemand");
            let settings_for_rbac = load(&flags);
            manifest::install((&settings, &settings_for_rbac), &options, &pools)?
        };

        for document in &mut documents {
            manifest::mount_host_paths(document, &self.common.mount);
        }
        Ok((settings, documents))
    }

    /// Parses the arguments of `--pool`, each `[NAME=]DEFINITION`, into a map by name. A pool without a name is called
    /// `default`.
    fn pools(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut pools = BTreeMap::new();
        for argument in &self.pool {
            // A `=` that comes after a colon is part of a definition in YAML, and does not end a name.
            let named = argument.split_once('=').filter(|(name, _)| !name.contains(':'));
            let (name, text) = named.unwrap_or(("default", argument));
            let is_new = pools.insert(name.to_owned(), text.to_owned()).is_none();
            ensure!(
                is_new,
                "--pool {name} is given twice; name each pool, or separate its ranges with commas"
            );
        }
        Ok(pools)
    }

    /// Returns the user's flags, plus the defaults of `manifest install` for the settings that the user has not set.
    fn flags_with_defaults(&self, user_settings: &Settings) -> Flags {
        let mut defaults = vec![
            ("svc_enable", true),
            ("pools_enable", true),
            ("svc_takeover", false),
            ("svc_protect_node", true),
        ];
        let alternatives_to_arp = ["bgp_enable", "vip_routingtable", "vip_wireguard"];
        if !alternatives_to_arp.iter().any(|mode| user_settings.is_on(mode)) {
            defaults.push(("vip_arp", true));
        }

        let Flags(mut flags) = self.common.flags.clone();
        for (name, default) in defaults {
            let value = user_settings.value(name);
            let is_unset = value.origin == Origin::Default;
            if is_unset && let Some(flag) = value.setting.flag {
                flags.push((flag.to_owned(), default.to_string()));
            }
        }
        Flags(flags)
    }
}

impl Kubeadm {
    pub(super) fn run(self) -> anyhow::Result<()> {
        output::print(self.yaml(settings::load)?)
    }

    /// Renders the static Pod for `kubeadm init` or `kubeadm join`. `load` resolves flags to effective settings.
    fn yaml(self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<String> {
        let common = match self.when {
            KubeadmPhase::Init(mut common) => {
                // With Raft, the first node must bootstrap the cluster.
                if load(&common.flags).text("vip_leaderelectiontype") == "raft" {
                    enable_flag(&mut common.flags, "startAsLeader");
                }
                *common
            }
            KubeadmPhase::Join(join) => join.common,
        };

        let settings = common.settings(load)?;
        ensure!(!settings.text("vip_interface").is_empty(), "--interface is missing");
        ensure!(has_address(&settings), NO_ADDRESS);
        Ok(to_yaml(&[common.pod(&settings)?]))
    }
}

impl Common {
    fn pod(&self, settings: &Settings) -> anyhow::Result<serde_json::Value> {
        for (variable, _) in manifest::passwords(settings) {
            output::warning(&format!(
                "a static Pod cannot refer to a Secret, so anyone who can read Pods sees {variable}; \
                 use `manifest daemonset`, --secretName or --bgpSecretName"
            ));
        }

        let mut pod = manifest::pod(settings, &self.options())?;
        manifest::mount_host_paths(&mut pod, &self.host_paths(settings));
        Ok(pod)
    }

    /// The host paths to mount in the Pod: those of `--mount`, and the files that this host's kubeconfig refers to and
    /// that the Pod would not see otherwise.
    fn host_paths(&self, settings: &Settings) -> Vec<String> {
        let mut paths = self.mount.clone();
        if self.in_cluster {
            return paths;
        }

        let kubeconfig = Path::new(settings.text("k8s_config_file"));
        match fs::read_to_string(kubeconfig) {
            Ok(text) => paths.extend(manifest::kubeconfig_files(kubeconfig, &text)),
            // kubeadm writes the kubeconfig later, with embedded certificates that need no mount.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => output::warning(&format!(
                "failed to read {}: {error}; if it refers to other files, pass each with --mount",
                kubeconfig.display()
            )),
        }
        paths
    }

    fn options(&self) -> Options {
        // Treat an empty `KUBE_VIP_IMAGE` as unset.
        let image = if self.image.is_empty() { DEFAULT_IMAGE } else { &self.image };
        Options { image: image.to_owned(), in_cluster: self.in_cluster, bpf: !self.no_bpf }
    }

    /// Loads the settings with `load`, rejects invalid ones, and prints warnings about the rest.
    fn settings(&self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<Settings> {
        let settings = valid(load(&self.flags))?;
        ensure!(has_address(&settings) || !settings.is_on("cp_enable"), NO_ADDRESS);
        warn_of_ignored_settings(&settings);
        warn_of_startup_errors(&settings);
        Ok(settings)
    }
}

const NO_ADDRESS: &str = "--address is missing: the virtual IP of the control plane";

fn has_address(settings: &Settings) -> bool {
    ["address", "vip_address"].iter().any(|name| !settings.text(name).is_empty())
}

/// Returns `settings`, or an error that reports all their problems.
fn valid(settings: Settings) -> anyhow::Result<Settings> {
    if settings.problems.is_empty() {
        return Ok(settings);
    }
    Err(output::report_problems(&settings.problems))
}

/// Warns of settings that the manifest ignores.
fn warn_of_ignored_settings(settings: &Settings) {
    for notice in &settings.notices {
        output::warning(notice);
    }

    let node = settings.value("vip_nodename");
    if node.origin != Origin::Default {
        output::warning(&format!(
            "{}: ignored, because each Pod uses the name of its Node",
            node.place()
        ));
    }
}

/// Prints startup errors as warnings, because the manifest may be meant for Go kube-vip.
fn warn_of_startup_errors(settings: &Settings) {
    for problem in settings.manager().err().unwrap_or_default() {
        output::warning(&format!("kube-vip would not start with these settings: {problem}"));
    }
}

/// Validates an argument of `--mount`. It must be an absolute path, and must not expose the cluster's CA keys.
fn host_path(text: &str) -> anyhow::Result<String> {
    let has_parent = text.split('/').any(|part| part == "..");
    ensure!(text.starts_with('/') && !has_parent, "expected an absolute path without `..`");
    ensure!(
        !Path::new("/etc/kubernetes/pki").starts_with(text),
        "this directory contains the CA keys; name the files that the agent needs"
    );
    Ok(text.to_owned())
}

fn boolean(text: &str) -> Result<bool, &'static str> {
    words::boolean(text).ok_or("expected true or false")
}

#[cfg(test)]
mod tests;
