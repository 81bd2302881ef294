//! `kube-vip status`

use std::io::IsTerminal;

use anyhow::ensure;

use super::instance::Instance;
use super::output;
use crate::election::PATIENCE;
use crate::publish::{self, Style};

/// Show what the agent on this host does
///
/// Virtual IPs and their owner, how packets are handled on each interface, backends with their
/// host, state, share and packets. Counters are this host's own.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip status
  kube-vip status -o wide                  With bytes, replies and what became of every packet
  kube-vip status -o json | jq .vips       For programs
  kube-vip status --instance services      Of one of several agents on this host
  kube-vip status --alive                  Whether it hangs, by the exit code")]
pub(super) struct StatusCommand {
    /// How to show it
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    #[command(flatten)]
    instance: Instance,

    /// Only fail if the agent hangs: a container's liveness probe. One that has yet to begin is well
    #[arg(long, conflicts_with = "output")]
    alive: bool,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum Format {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
}

impl StatusCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if self.alive {
            return self.look();
        }
        let dir = crate::host::run_dir();
        let one = || publish::fetch(&dir, &self.instance.name(&dir));
        output::print(match self.output {
            Format::Table | Format::Wide => {
                let colour =
                    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
                let style = Style { wide: matches!(self.output, Format::Wide), colour };
                let all = self.instance.names(&dir).into_iter();
                let all = all.map(|name| Ok(publish::render(&publish::fetch(&dir, &name)?, style)));
                all.collect::<anyhow::Result<Vec<_>>>()?.join("\n")
            }
            Format::Json => serde_json::to_string_pretty(&one()?)? + "\n",
            Format::Yaml => serde_saphyr::to_string(&one()?)?,
        })
    }

    fn look(&self) -> anyhow::Result<()> {
        let silence =
            publish::silence(&crate::host::run_dir(), self.instance.named())?.unwrap_or_default();
        let seconds = silence.as_secs();
        ensure!(silence < PATIENCE, "the agent's main loop has not come round for {seconds} s");
        Ok(())
    }
}
