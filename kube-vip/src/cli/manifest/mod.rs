//! `kube-vip manifest`, and `kube-vip kubeadm`, which prints the same Pod.

use std::path::PathBuf;

use anyhow::{anyhow, ensure};

use super::output;
use crate::manifest::{self, DEFAULT_IMAGE, Feature, Options, Rbac, to_yaml};
use crate::settings::{self, Flags, Settings};
use crate::text::words;

/// Print a Kubernetes manifest that runs kube-vip with these settings
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip manifest pod --interface eth0 --address 192.168.0.40 --controlplane --arp \\
    --leaderElection > /etc/kubernetes/manifests/kube-vip.yaml
  kube-vip manifest daemonset --services --inCluster --arp --interface eth0 | kubectl apply -f -
  kube-vip manifest rbac | kubectl apply -f -")]
pub(super) struct Manifest {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// A static Pod, for /etc/kubernetes/manifests on each control plane node
    #[command(after_long_help = settings::help("\
Example:
  kube-vip manifest pod --interface eth0 --address 192.168.0.40 --controlplane --services --arp \\
    --leaderElection | tee /etc/kubernetes/manifests/kube-vip.yaml"))]
    Pod(Box<Common>),
    /// A DaemonSet, for a cluster that runs already
    #[command(after_long_help = settings::help("\
Example:
  kube-vip manifest daemonset --interface eth0 --address 192.168.0.40 --inCluster --taint \\
    --controlplane --arp --leaderElection | kubectl apply -f -"))]
    Daemonset(Box<Daemonset>),
    /// What Pods with --inCluster may do at the Kubernetes API: with the flags of the DaemonSet no more than
    /// that needs, with --noBPF what the Go program needs
    #[command(after_long_help = settings::help("\
Examples:
  kube-vip manifest rbac | kubectl apply -f -
  kube-vip manifest rbac --features events,pools
  kube-vip manifest rbac --services --arp --features events"))]
    Rbac(Box<Rights>),
}

#[derive(Debug, clap::Args)]
struct Common {
    /// The Pod uses its service account (`kube-vip manifest rbac`), not a kubeconfig of the host
    #[arg(long = "inCluster", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    in_cluster: bool,

    /// The container's image; without a tag it gets this program's version
    #[arg(long, value_name = "NAME", env = "KUBE_VIP_IMAGE", default_value = DEFAULT_IMAGE)]
    image: String,

    /// Ask for no more than the Go program did, whose image it fits too: nftables balances then, and
    /// hides clients' addresses
    #[arg(long = "noBPF", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    no_bpf: bool,

    #[command(flatten)]
    flags: Flags,
}

#[derive(Debug, clap::Args)]
struct Daemonset {
    /// Run on control plane nodes only, whatever they are tainted with
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    taint: bool,

    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct Rights {
    /// A Role for one namespace, instead of a ClusterRole
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    role: bool,

    /// A RoleBinding for one namespace, instead of a ClusterRoleBinding
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", default_value = "false", value_parser = boolean)]
    rolebinding: bool,

    /// Rights for what the Go program did not do, with commas between
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FEATURE,…")]
    features: Vec<Feature>,

    #[command(flatten)]
    common: Common,
}

/// Print a static Pod for a control plane that kubeadm makes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip kubeadm init --interface eth0 --address 192.168.0.40 --controlplane --arp \\
    --leaderElection | tee /etc/kubernetes/manifests/kube-vip.yaml
  kubeadm init --control-plane-endpoint 192.168.0.40:6443 --upload-certs")]
pub(super) struct Kubeadm {
    #[command(subcommand)]
    when: When,
}

#[derive(Debug, clap::Subcommand)]
enum When {
    /// Before `kubeadm init`, on the first node
    #[command(after_long_help = settings::help("\
Example:
  kube-vip kubeadm init --interface eth0 --address 192.168.0.40 --controlplane --arp"))]
    Init(Box<Common>),
    /// Before `kubeadm join`, on the others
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

    /// `load` finds out what holds.
    fn yaml(self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<String> {
        let documents = match self.what {
            What::Pod(common) => {
                let settings = common.settings(load)?;
                vec![manifest::pod(&settings, &common.options())?]
            }
            What::Daemonset(daemonset) => {
                let Daemonset { taint, common } = *daemonset;
                let settings = common.settings(load)?;
                vec![manifest::daemonset(&settings, &common.options(), taint)?]
            }
            What::Rbac(rights) => {
                let settings = valid(load(&rights.common.flags))?;
                let Rights { role, rolebinding: role_binding, features, common } = *rights;
                let of_old = common.no_bpf;
                manifest::rbac(&settings, &Rbac { role, role_binding, features, of_old })
            }
        };
        Ok(to_yaml(&documents))
    }
}

impl Kubeadm {
    pub(super) fn run(self) -> anyhow::Result<()> {
        output::print(self.yaml(settings::load)?)
    }

    fn yaml(self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<String> {
        let common = match self.when {
            When::Init(mut common) => {
                // Who else could begin, where the nodes agree among themselves.
                common.flags.0.push(("startAsLeader".to_owned(), "true".to_owned()));
                *common
            }
            When::Join(join) => join.common,
        };
        let settings = common.settings(load)?;
        ensure!(!settings.text("vip_interface").is_empty(), "--interface is missing");
        ensure!(has_address(&settings), NO_ADDRESS);
        Ok(to_yaml(&[manifest::pod(&settings, &common.options())?]))
    }
}

impl Common {
    fn options(&self) -> Options {
        // An empty variable says nothing.
        let image = if self.image.is_empty() { DEFAULT_IMAGE } else { &self.image };
        Options { image: image.to_owned(), in_cluster: self.in_cluster, bpf: !self.no_bpf }
    }

    fn settings(&self, load: impl Fn(&Flags) -> Settings) -> anyhow::Result<Settings> {
        let settings = valid(load(&self.flags))?;
        ensure!(has_address(&settings) || !settings.is_on("cp_enable"), NO_ADDRESS);
        if !settings.text("vip_secret").is_empty() {
            output::warning(
                "the secret stands in clear in this manifest, for everybody who may read Pods: put it into a \
                 Kubernetes Secret and name that with --secretName",
            );
        }
        warn(&settings);
        Ok(settings)
    }
}

const NO_ADDRESS: &str = "--address is missing: the virtual IP of the control plane";

fn has_address(settings: &Settings) -> bool {
    ["address", "vip_address"].iter().any(|name| !settings.text(name).is_empty())
}

fn valid(settings: Settings) -> anyhow::Result<Settings> {
    if settings.problems.is_empty() {
        return Ok(settings);
    }
    Err(output::all(settings.problems.iter().map(|problem| anyhow!("{problem}"))))
}

/// A manifest may be for the Go program too, so what this one would refuse is only said.
fn warn(settings: &Settings) {
    for problem in settings.manager().err().unwrap_or_default() {
        output::warning(&format!("kube-vip would not start so: {problem}"));
    }
}

fn boolean(text: &str) -> Result<bool, String> {
    words::boolean(text).ok_or_else(|| "write true or false".to_owned())
}

#[cfg(test)]
mod tests;
