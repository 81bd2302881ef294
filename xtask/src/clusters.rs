//! What tests with real clusters need besides the lab's tools.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::packages::{self, Program};
use crate::{child, kubernetes, paths};

/// How the names of these tests begin.
pub(crate) const TESTS: &str = "cluster::";

/// The one that is part of a run of everything.
pub(crate) const ALWAYS: &str = "cluster::making::begins_as_the_readme_says";

const PROGRAMS: [Program; 3] = [
    Program { name: "containerd", package: "containerd", why: "runs containers on the nodes" },
    Program { name: "runc", package: "runc", why: "starts them" },
    Program { name: "conntrack", package: "conntrack", why: "kube-proxy ends connections" },
];

/// Where the distribution has what connects Pods; no `PATH` leads there.
const PLUGINS: (&str, &str) = ("/usr/lib/cni/bridge", "containernetworking-plugins");

/// Installs it where such tests may run: `arguments` are those of `cargo test`.
pub(crate) fn ensure(arguments: &[String], programs: &kubernetes::Programs) -> Result<()> {
    if are_asked_for(arguments) {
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
            spare_the_machine();
        }
    }
    programs.add_kubeadm()
}

/// The package has the machine itself run containerd from now on. Only the nodes need one.
fn spare_the_machine() {
    if Path::new("/run/systemd/system").is_dir() {
        let mut systemctl = Command::new("systemctl");
        systemctl.args(["disable", "--now", "containerd"]);
        // It would do no harm.
        let _ = child::output(&mut systemctl);
    }
}

/// Whether tests with clusters are to run: by the name of one, of all or of their program. They need the whole
/// machine for minutes, so that all but [one](ALWAYS) are left out otherwise.
pub(crate) fn are_asked_for(arguments: &[String]) -> bool {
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
    use super::are_asked_for;

    #[test]
    fn clusters_are_made_for_who_asks() {
        let asked = |words: &str| {
            are_asked_for(&words.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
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
