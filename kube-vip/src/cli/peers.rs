//! `kube-vip peers`: manages quorum membership.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use kube_vip_quorum::node::AdminCommand;

use super::instance::Instance;
use super::output::{self, Format};
use crate::status::{self, QuorumHostStatus, QuorumRole, QuorumStatus};

/// List, add or remove quorum members
///
/// A host also joins when it is added to `remotePeers` in the other hosts' files, and is removed when it is deleted
/// from one. Each change needs a majority of both the old and the new members, and leaves no VIP without an owner.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip peers list
  kube-vip peers add n4            Let the agent of n4 join; its own file names the others
  kube-vip peers remove n4         What n4 owns moves first
  kube-vip peers list -o json")]
pub(super) struct Peers {
    #[command(subcommand)]
    action: Action,

    #[command(flatten)]
    instance: Instance,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the quorum members
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
    },
    /// Allow a host to join without listing it in `remotePeers`
    Add {
        /// Host ID (`localPeer.id` in its configuration)
        #[arg(value_name = "ID")]
        host: String,
    },
    /// Remove a host; it cannot rejoin until it is added again
    Remove {
        /// Host ID
        #[arg(value_name = "ID")]
        host: String,
    },
}

impl Peers {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let dir = crate::linux::run_dir();
        let instance = &self.instance.name(&dir);
        match self.action {
            Action::List { output } => list(&dir, instance, output),
            Action::Add { host } => add(&dir, instance, &host),
            Action::Remove { host } => remove(&dir, instance, &host),
        }
    }
}

fn list(dir: &Path, instance: &str, format: Format) -> anyhow::Result<()> {
    let status = status::fetch(dir, instance)?;
    let quorum = status.quorum.context(
        "this command requires a quorum; with `election: file` or a Lease, `kube-vip status` \
         shows the configured peers",
    )?;

    output::print(match format {
        Format::Text => text(&quorum),
        Format::Json => serde_json::to_string_pretty(&quorum)? + "\n",
    })
}

fn add(dir: &Path, instance: &str, host: &str) -> anyhow::Result<()> {
    status::order(dir, instance, AdminCommand::Admit { host: host.to_owned() })?;
    output::print(format!("{host} may join: start its agent with these hosts under remotePeers\n"))
}

/// Removes `host` from the quorum. If it is a member, its VIPs are moved away first.
fn remove(dir: &Path, instance: &str, host: &str) -> anyhow::Result<()> {
    let status = status::fetch(dir, instance)?;
    let is_member =
        status.quorum.is_some_and(|quorum| quorum.hosts.iter().any(|member| member.id == host));

    // Drain first, so that the host's VIPs move without waiting for lease expiry.
    if is_member {
        let drain = AdminCommand::Drain { host: host.to_owned(), drained: true };
        status::order(dir, instance, drain)?;
        super::drain::wait_until_drained(dir, instance, host)?;
    }

    status::order(dir, instance, AdminCommand::Remove { host: host.to_owned() })?;
    output::print(format!("removed {host} from the quorum\n"))
}

/// Renders the quorum's members, one per line, followed by its problems.
fn text(quorum: &QuorumStatus) -> String {
    let mut text = String::new();
    let width = quorum.hosts.iter().map(|host| host.id.len()).max().unwrap_or(0);

    for host in &quorum.hosts {
        write_host(&mut text, host, width);
    }

    // Strangers are either in the local configuration or in the quorum, but not in both.
    for host in &quorum.strangers {
        let _ = writeln!(text, "{host:width$}  membership differs from this host's configuration");
    }

    // This error keeps this host out of the quorum.
    if let Some(error) = &quorum.trouble {
        let _ = writeln!(text, "{error}");
    }
    text
}

/// Appends the line of one host, whose ID is padded to `width`.
fn write_host(text: &mut String, host: &QuorumHostStatus, width: usize) {
    let QuorumHostStatus { id, addresses, role, weight, drained, witness, assigned } = host;
    let role = match role {
        QuorumRole::Leader => "leader ",
        QuorumRole::Voter => "voter  ",
        QuorumRole::Learner => "learner",
        QuorumRole::Outside => "outside",
    };
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let _ = write!(text, "{id:width$}  {role}  {}", addresses.join(" "));

    if *weight != 1 {
        let _ = write!(text, "  weight {weight}");
    }
    if *witness {
        text.push_str("  witness");
    }
    if *drained {
        text.push_str("  drained");
    }
    if !assigned.is_empty() {
        let all: Vec<_> = assigned.iter().map(ToString::to_string).collect();
        let _ = write!(text, "  has {}", all.join(" "));
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_listed_one_per_line() {
        let host = |id: &str, role, drained| QuorumHostStatus {
            witness: false,
            id: id.to_owned(),
            addresses: vec![([10, 77, 0, 11], 10000).into()],
            role,
            weight: if drained { 2 } else { 1 },
            drained,
            assigned: if drained { vec![] } else { vec![[10, 77, 0, 100].into()] },
        };
        let quorum = QuorumStatus {
            role: QuorumRole::Leader,
            term: 1,
            leader: Some("n1".to_owned()),
            hosts: vec![
                host("n1", QuorumRole::Leader, false),
                host("host2", QuorumRole::Voter, true),
            ],
            changing: false,
            differing: vec![],
            strangers: vec!["n4".to_owned()],
            trouble: None,
        };
        let expected = "\
n1     leader   10.77.0.11:10000  has 10.77.0.100
host2  voter    10.77.0.11:10000  weight 2  drained
n4     membership differs from this host's configuration
";
        assert_eq!(text(&quorum), expected);
    }
}
