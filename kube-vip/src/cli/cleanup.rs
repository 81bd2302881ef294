//! `kube-vip cleanup`

use std::fmt::Write as _;

use anyhow::{Context as _, ensure};

use super::output::{self, Format};
use crate::cleanup::{self, Cleaned};
use crate::logging;

/// Take out of this host what an agent left that was killed, or kept its data plane when it ended
///
/// Programs, maps and their pins, virtual addresses, sockets, also those of older versions. An agent
/// that is running is left alone, in a container too; ending it with SIGINT does the same.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip cleanup
  kube-vip cleanup --instance services     What another agent on this host left
  kube-vip cleanup --all -o json           What all of them left")]
pub(super) struct Cleanup {
    /// Name of the agent, `instance` in its configuration
    #[arg(long, value_name = "NAME", default_value = "default", conflicts_with = "all")]
    instance: String,

    /// Of all agents that are not running
    #[arg(long)]
    all: bool,

    /// How to say what was done
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

impl Cleanup {
    pub(super) fn run(self) -> anyhow::Result<()> {
        logging::init(logging::Format::default(), Some("warn"))?;
        let dir = crate::host::run_dir();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start the runtime")?;
        let known = cleanup::instances(&dir)?;
        let names =
            if self.all { known.iter().cloned().collect() } else { vec![self.instance.clone()] };
        let mut all = Vec::new();
        for name in &names {
            match runtime.block_on(cleanup::run(&dir, name)) {
                Ok(cleaned) => all.push(cleaned),
                // One that runs is no obstacle to the others.
                Err(error) if self.all => {
                    let failed = vec![format!("{error:#}")];
                    all.push(Cleaned { instance: name.clone(), failed, ..Cleaned::default() });
                }
                Err(error) => return Err(error),
            }
        }
        output::print(match self.output {
            Format::Text => text(&all, known.iter().filter(|name| !names.contains(name))),
            Format::Json => serde_json::to_string_pretty(&all)? + "\n",
        })?;
        let failed: usize = all.iter().map(|cleaned| cleaned.failed.len()).sum();
        ensure!(failed == 0, "{failed} of these could not be taken away");
        Ok(())
    }
}

fn text<'a>(all: &[Cleaned], others: impl Iterator<Item = &'a String>) -> String {
    let mut text = String::new();
    for Cleaned { instance, removed, failed } in all {
        let lines = removed.iter().map(|what| ("removed", what));
        for (done, what) in lines.chain(failed.iter().map(|what| ("failed", what))) {
            let _ = writeln!(text, "{instance}: {done}: {what}");
        }
    }
    let others: Vec<_> = others.collect();
    if text.is_empty() {
        let of = all.first().filter(|_| !others.is_empty());
        let of = of.map_or(String::new(), |cleaned| format!(" of instance {}", cleaned.instance));
        let _ = writeln!(text, "nothing was left{of}");
    }
    for name in others {
        let _ = writeln!(text, "{name}: not asked for: kube-vip cleanup --instance {name}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_named_where_one_is_cleared_away() {
        let nothing = [Cleaned { instance: "default".to_owned(), ..Cleaned::default() }];
        assert_eq!(text(&nothing, [].iter()), "nothing was left\n");
        let others = ["control-plane".to_owned()];
        let expected = "nothing was left of instance default\n\
                        control-plane: not asked for: kube-vip cleanup --instance control-plane\n";
        assert_eq!(text(&nothing, others.iter()), expected);
    }
}
