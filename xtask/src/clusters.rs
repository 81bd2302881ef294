//! Installs the prerequisites of the kubeadm cluster tests.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::packages::{self, Program};
use crate::{child, kubernetes, paths};

/// Name prefix of the cluster tests.
pub(crate) const TESTS: &str = "cluster::";

/// The only cluster test in an extended run.
pub(crate) const ALWAYS: &str = "cluster::making::the_readme_creates_the_first_node";

const PROGRAMS: [Program; 3] = [
    Program { name: "containerd", package: "containerd", why: "runs containers on the nodes" },
    Program { name: "runc", package: "runc", why: "starts containers" },
    Program {
        name: "conntrack",
        package: "conntrack",
        why: "used by kube-proxy to delete conntrack entries",
    },
];

/// Path and package of the CNI plugins, which are not in `PATH`.
const PLUGINS: (&str, &str) = ("/usr/lib/cni/bridge", "containernetworking-plugins");

/// Installs the prerequisites if these `cargo test` arguments may select a cluster test.
pub(crate) fn ensure(arguments: &[String], programs: &kubernetes::Programs) -> Result<()> {
    if are_requested(arguments) {
        programs.add_earlier_kubeadm()?;
    } else if !arguments.is_empty() {
        return Ok(());
    }
    let missing = PROGRAMS.iter().filter(|program| paths::find_program(program.name).is_none());
    let missing = missing.map(|program| (program.package, program.why));
    let plugins = (!Path::new(PLUGINS.0).is_file()).then_some((PLUGINS.1, "connect Pods"));
    let missing: Vec<_> = missing.chain(plugins).collect();
    if !missing.is_empty() {
        let packages: Vec<_> = missing.iter().map(|(package, _)| (*package).to_owned()).collect();
        let whys: Vec<_> = missing.iter().map(|(name, why)| format!("{name}: {why}")).collect();
        packages::install(&packages, &whys.join("; "))?;
        if packages.iter().any(|package| package == PROGRAMS[0].package) {
            disable_containerd_service();
        }
    }
    Ok(())
}

/// Disables the containerd service that the package enables. Only the test nodes need one.
fn disable_containerd_service() {
    if Path::new("/run/systemd/system").is_dir() {
        let mut systemctl = Command::new("systemctl");
        systemctl.args(["disable", "--now", "containerd"]);
        // Failure is harmless.
        let _ = child::output(&mut systemctl);
    }
}

/// Whether the arguments explicitly select cluster tests. They occupy the machine for minutes, so otherwise only
/// [one](ALWAYS) runs.
pub(crate) fn are_requested(arguments: &[String]) -> bool {
    let mut ours = arguments.iter().take_while(|word| *word != "--").map(String::as_str);
    while let Some(word) = ours.next() {
        if word.starts_with(TESTS) || word == "--test" && ours.next() == Some("cluster") {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::are_requested;

    #[test]
    fn clusters_run_on_request() {
        let asked = |words: &str| {
            are_requested(&words.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        };
        for words in ["cluster::", "cluster::reboot", "--test cluster", "cluster:: -- --nocapture"]
        {
            assert!(asked(words), "{words}");
        }
        for words in ["", "arp", "-p kube-vip-tests", "--test suites", "arp -- cluster::"] {
            assert!(!asked(words), "{words}");
        }
    }
}
