//! `kube-vip cleanup`: removes the state left by stopped agents.

use std::fmt::Write as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, ensure};
use kube_vip_kubernetes::uninstall::EXPIRY_VARIABLE;
use tokio::runtime::Runtime;

use super::output::{self, Format};
use crate::logging;
use crate::tools::cleanup::{self, Cleaned, standby};

/// Remove the state left by an agent that was killed or kept its data plane on exit
///
/// Removes eBPF programs, maps, pins, VIPs and sockets. Running agents, even in
/// containers, are not touched; stop them with SIGINT, which also cleans up.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip cleanup
  kube-vip cleanup --instance services     Clean up a named instance
  kube-vip cleanup --all -o json           Clean up all stopped instances")]
pub(super) struct Cleanup {
    /// Instance name (`instance` in the configuration)
    #[arg(long, value_name = "NAME", default_value = "default", conflicts_with = "all")]
    instance: String,

    /// Clean up all instances that are not running
    #[arg(long)]
    all: bool,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    /// Wait for SIGTERM, and then for the agent's exit
    #[arg(long, hide = true, conflicts_with = "all")]
    standby: bool,

    /// Also stop waiting when this server no longer answers
    #[arg(long, value_name = "HOST:PORT", hide = true, requires = "standby")]
    api_server: Option<String>,
}

impl Cleanup {
    /// Runs `kube-vip cleanup`: removes what stopped agents have left on this host, prints it, and fails if anything
    /// remains.
    pub(super) fn run(self) -> anyhow::Result<()> {
        logging::init(logging::Format::default(), Some("warn"))?;

        // A cleanup Pod of an interrupted `kube-vip uninstall` may start much later, and must then do nothing.
        check_expiry()?;

        let dir = crate::linux::run_dir();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("failed to start the async runtime")?;

        let instances_with_state = cleanup::instances(&dir)?;
        let selected = if self.all {
            instances_with_state.iter().cloned().collect()
        } else {
            vec![self.instance.clone()]
        };
        let results = self.clean_each(&runtime, &dir, &selected)?;

        let skipped = instances_with_state.iter().filter(|name| !selected.contains(name));
        output::print(match self.output {
            Format::Text => text(&results, skipped),
            Format::Json => serde_json::to_string_pretty(&results)? + "\n",
        })?;

        let failed: usize = results.iter().map(|cleaned| cleaned.failed.len()).sum();
        ensure!(failed == 0, "failed to remove {failed} of these resources");
        Ok(())
    }

    /// Cleans up the instances with these `names`. With `--standby`, each cleanup first waits for the DaemonSet's
    /// deletion. With `--all`, an error counts as a failure of that instance alone.
    fn clean_each(
        &self,
        runtime: &Runtime,
        dir: &Path,
        names: &[String],
    ) -> anyhow::Result<Vec<Cleaned>> {
        let mut results = Vec::new();
        for name in names {
            let result = if self.standby {
                runtime.block_on(standby::run(dir, name, self.api_server.as_deref()))
            } else {
                runtime.block_on(cleanup::run(dir, name))
            };
            match result {
                Ok(cleaned) => results.push(cleaned),
                // A running instance must not prevent cleaning up the others.
                Err(error) if self.all => {
                    let failed = vec![format!("{error:#}")];
                    results.push(Cleaned { instance: name.clone(), failed, ..Cleaned::default() });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(results)
    }
}

/// Fails if the environment sets a deadline for this cleanup, and it has passed.
///
/// A Pod of an interrupted `kube-vip uninstall` may start much later, while a new installation's agent restarts.
/// Without the deadline, it would remove that agent's state.
fn check_expiry() -> anyhow::Result<()> {
    let Ok(text) = std::env::var(EXPIRY_VARIABLE) else { return Ok(()) };
    let expiry: u64 = text
        .parse()
        .with_context(|| format!("{EXPIRY_VARIABLE}={text:?} is invalid: expected a Unix time"))?;

    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    ensure!(
        now <= expiry,
        "the request to clean up expired {} s ago; repeat `kube-vip uninstall`",
        now - expiry
    );
    Ok(())
}

/// Lists what was removed and what has failed, and then the `skipped` instances, which have state but were not
/// selected.
fn text<'a>(results: &[Cleaned], skipped: impl Iterator<Item = &'a String>) -> String {
    let mut text = String::new();
    for Cleaned { instance, removed, failed } in results {
        for resource in removed {
            let _ = writeln!(text, "{instance}: removed: {resource}");
        }
        for resource in failed {
            let _ = writeln!(text, "{instance}: failed: {resource}");
        }
    }

    let skipped: Vec<_> = skipped.collect();
    if text.is_empty() {
        text = match results.first() {
            Some(cleaned) if !skipped.is_empty() => {
                format!("nothing to clean up for instance {}\n", cleaned.instance)
            }
            _ => "nothing to clean up\n".to_owned(),
        };
    }

    for name in skipped {
        let _ = writeln!(text, "{name}: skipped; run: kube-vip cleanup --instance {name}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_instances_are_listed() {
        let nothing = [Cleaned { instance: "default".to_owned(), ..Cleaned::default() }];
        assert_eq!(text(&nothing, [].iter()), "nothing to clean up\n");
        let others = ["control-plane".to_owned()];
        let expected = "nothing to clean up for instance default\n\
                        control-plane: skipped; run: kube-vip cleanup --instance control-plane\n";
        assert_eq!(text(&nothing, others.iter()), expected);
    }
}
