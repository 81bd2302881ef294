//! `kube-vip man`: prints manual pages.

use anyhow::Context;

use super::output;

/// Print a manual page
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip man | man -l -
  kube-vip man manifest pod | man -l -
  kube-vip man start > /usr/local/share/man/man8/kube-vip-start.8")]
pub(super) struct Man {
    /// Subcommand to document; omit for the main page
    #[arg(value_name = "COMMAND")]
    command: Vec<String>,
}

impl Man {
    /// Prints the manual page of `kube-vip`, or of the given subcommand, in roff format.
    pub(super) fn run(&self, cli: &clap::Command) -> anyhow::Result<()> {
        let mut page = cli.clone();

        // Descend to the subcommand. Its page is named like `kube-vip-peers-add`.
        for name in &self.command {
            let found = page.find_subcommand(name).cloned();
            let command = found.with_context(|| {
                let known: Vec<_> = page.get_subcommands().map(clap::Command::get_name).collect();
                format!("unknown command {name:?}: expected one of {}", known.join(", "))
            })?;

            let parent = page.get_bin_name().unwrap_or("kube-vip");
            let bin_name = format!("{parent} {name}");
            page = command.display_name(bin_name.replace(' ', "-")).bin_name(bin_name);
        }

        let mut roff = Vec::new();
        let source = concat!("kube-vip ", env!("CARGO_PKG_VERSION"));
        clap_mangen::Man::new(page).section("8").source(source).render(&mut roff)?;
        output::print(roff)
    }
}
