//! `kube-vip version`: prints the version.

use super::output::{self, Format};
use crate::status::version;

/// Print the version
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip version
  kube-vip version -o json")]
pub(super) struct Version {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

impl Version {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let (release, commit) = version::split(version::FULL);
        output::print(match self.output {
            Format::Text => format!("kube-vip {}\n", version::FULL),
            Format::Json => {
                format!("{}\n", serde_json::json!({ "version": release, "commit": commit }))
            }
        })
    }
}
