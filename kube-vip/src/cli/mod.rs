//! The command-line interface.

mod arrange;
mod capture;
mod check;
mod cleanup;
mod command_helper;
mod completion;
mod doctor;
mod drain;
mod explain;
mod flags;
mod import;
mod instance;
mod keepalived_vip;
mod kubectl;
mod man;
mod manager;
mod manifest;
mod move_vip;
mod output;
mod peers;
mod preflight;
mod reload;
mod runtime;
mod sample;
mod secret;
mod server;
mod start;
mod status;
mod top;
mod uninstall;
mod version;

use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

/// A virtual IP and load balancer for Kubernetes and for plain hosts.
///
/// One host owns each virtual IP (VIP) and answers for it. eBPF programs balance its traffic across backends on all
/// hosts.
#[derive(Debug, Parser)]
#[command(name = "kube-vip", version = crate::status::version::FULL, propagate_version = false, max_term_width = 100)]
#[command(after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  kube-vip sample config > config.yaml   Create a configuration; edit its addresses and interface
  kube-vip start -c config.yaml          Run in the foreground until Ctrl-C
  kube-vip status                        Show VIP owners and backends
  kube-vip doctor                        Find out what is wrong
  kube-vip explain tcp CLIENT:PORT VIP:PORT   Trace a connection's path
  kube-vip check --arp --controlplane    Validate settings for `kube-vip manager`";

#[derive(Debug, Subcommand)]
enum Command {
    Start(Box<start::Start>),
    Manager(Box<manager::Manager>),
    #[command(hide = true)]
    Service(Box<manager::Service>),
    KeepalivedVip(Box<keepalived_vip::KeepalivedVip>),
    #[command(hide = true, name = "command-helper")]
    Helper(command_helper::CommandHelper),
    Check(Box<check::Check>),
    Preflight(Box<preflight::Preflight>),
    Manifest(manifest::Manifest),
    Kubeadm(manifest::Kubeadm),
    Status(status::StatusCommand),
    Doctor(Box<doctor::Doctor>),
    Top(top::Top),
    Capture(capture::CaptureCommand),
    Explain(explain::Explain),
    Peers(peers::Peers),
    Move(move_vip::Move),
    Drain(drain::Drain),
    Server(server::Server),
    Reload(reload::Reload),
    Upgrade(reload::Upgrade),
    Cleanup(cleanup::Cleanup),
    Uninstall(uninstall::Uninstall),
    Sample(sample::Sample),
    Secret(secret::SecretCommand),
    Version(version::Version),
    Completion(completion::Completion),
    Man(man::Man),
}

/// Runs the `kube-vip` command, or the kubectl plugin if the program was started under that name. Prints any error.
pub fn main() -> ExitCode {
    crate::linux::memory::use_single_arena();
    crate::linux::nss::forbid_modules();
    crate::linux::locked_memory::raise_limit();

    let program = std::env::args_os().next();
    let is_plugin = program.is_some_and(|program| Path::new(&program).ends_with(kubectl::NAME));
    let result = if is_plugin { kubectl::Plugin::parse().run() } else { run() };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line of `kube-vip`, and runs its subcommand.
fn run() -> anyhow::Result<()> {
    match Cli::parse_from(arrange::normalise_legacy_args(std::env::args_os())).command {
        Command::Start(command) => command.run(),
        Command::Manager(command) => command.run(),
        Command::Service(command) => command.run(),
        Command::KeepalivedVip(command) => command.run(),
        Command::Helper(command) => command.run(),
        Command::Check(command) => command.run(),
        Command::Preflight(command) => command.run(),
        Command::Manifest(command) => command.run(),
        Command::Kubeadm(command) => command.run(),
        Command::Status(command) => command.run(),
        Command::Doctor(command) => command.run(),
        Command::Top(command) => command.run(),
        Command::Capture(command) => command.run(),
        Command::Explain(command) => command.run(),
        Command::Peers(command) => command.run(),
        Command::Move(command) => command.run(),
        Command::Drain(command) => command.run(),
        Command::Server(command) => command.run(),
        Command::Reload(command) => command.run(),
        Command::Upgrade(command) => command.run(),
        Command::Cleanup(command) => command.run(),
        Command::Uninstall(command) => command.run(),
        Command::Sample(command) => command.run(),
        Command::Secret(command) => command.run(),
        Command::Version(command) => command.run(),
        Command::Completion(command) => command.run(&mut Cli::command()),
        Command::Man(command) => command.run(&Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_consistent() {
        Cli::command().debug_assert();
        kubectl::Plugin::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example_in_its_help() {
        for command in Cli::command().get_subcommands_mut() {
            let help = command.render_long_help().to_string();
            assert!(help.contains("Example"), "{}", command.get_name());
        }
    }

    #[test]
    fn commands_that_only_examine_settings_have_a_short_help() {
        for command in ["doctor", "check", "preflight", "manifest rbac"] {
            let line = format!("kube-vip {command} --help");
            let help = Cli::try_parse_from(line.split(' ')).unwrap_err().to_string();
            assert!(help.lines().count() < 70 && help.contains("kube-vip manager"), "{help}");
        }
    }

    #[test]
    fn valid_arguments_parse_and_invalid_ones_fail() {
        for line in [
            "start -c f",
            "start --config f --log-format json --log-level debug",
            "start --arp --singleNode=false --vip 10.0.0.1 --localPeer a:10.0.0.2:1 -d",
            "start --remotePeers b:10.0.0.3:1 --remotePeers c:10.0.0.4:1 --lbBackends 10.0.0.5:80",
            "start --kubeConfig /etc/kubernetes/admin.conf --inCluster --leaderElection=true",
            "sample config --vip 10.0.0.1 --lbPort=6443",
            "sample manifest",
            "sample config --from a --from b --interface eth1",
            "check -c f -o json",
            "keepalived-vip --services-configmap a/b --use-unicast=True --release-vips -v=2 --v 3",
            "status",
            "status -o wide --instance x",
            "explain tcp 10.0.0.7:40000 10.0.0.100:80",
            "explain icmp fd00::7 fd00::100 -o json --instance x",
            "cleanup",
            "secret",
            "cleanup --all -o json",
            "cleanup --instance x",
            "peers list -o json",
            "peers add n4 --instance x",
            "peers remove n4",
            "move 10.0.0.1 n2",
            "drain",
            "server list -o json",
            "server drain 10.0.0.5:80 --balancer web --instance x",
            "server wait fd00::5 --timeout 60",
            "reload --pid 7",
            "upgrade",
            "drain n2 --undo -o json",
            "sample config",
            "version -o json",
            "completion bash",
            "man",
            "man start",
            "man manifest pod",
            "manager --arp --controlplane=true --vip 10.0.0.1 -n kube-system --log -4",
            "manager --loseLeadershiptTimeoutSeconds 3 --port 1 --port 2 --bgppeers a --bgppeers b",
            "manager --cidr 32 --startAsLeader --enableEndpointSlices=false",
            "service -c plndr --services",
            "check --arp -o json --all",
            "manifest pod --inCluster --image a/b:c --arp",
            "manifest daemonset --taint --noBPF=false",
            "manifest rbac --role --rolebinding --features events,raft",
            "kubeadm init --interface eth0 --vip 10.0.0.1",
            "kubeadm join --config /etc/kubernetes/admin.conf --interface eth0 --vip 10.0.0.1",
        ] {
            let words = std::iter::once("kube-vip").chain(line.split(' '));
            let parsed = Cli::try_parse_from(words);
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
        }
        for line in [
            "",
            "start --arp true",
            "start --nonsense",
            "sample",
            "status -o xml",
            "explain tcp 10.0.0.7:40000",
            "explain http 10.0.0.7:40000 10.0.0.100:80",
            "cleanup --all --instance x",
            "completion",
            "peers",
            "server drain web",
            "move 10.0.0.1",
            "move n2 10.0.0.1",
            "man nothing",
            "man manifest nothing",
            "manager --arp true",
            "manager --nonsense",
            "manifest",
            "manifest pod --taint",
            "manifest rbac --features flight",
        ] {
            let words = std::iter::once("kube-vip").chain(line.split_whitespace());
            let parsed = Cli::try_parse_from(words);
            let refused = match parsed {
                Ok(Cli { command: Command::Man(man) }) => man.run(&Cli::command()).is_err(),
                other => other.is_err(),
            };
            assert!(refused, "{line}");
        }
    }
}
