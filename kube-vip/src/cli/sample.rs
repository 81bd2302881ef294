//! `kube-vip sample`: prints sample files.

use std::path::PathBuf;

use kube_vip_config::file::{MANIFEST, Overrides, SAMPLE};

use super::flags::Flags;
use super::{import, output};

/// Print a sample configuration or manifest
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip sample config > config.yaml     With comments
  kube-vip sample config --vip 10.0.0.100 --interface eno1 > config.yaml
  kube-vip sample config --from keepalived.conf --from haproxy.cfg > config.yaml
  kube-vip sample manifest > /etc/kubernetes/manifests/kube-vip.yaml")]
pub(super) struct Sample {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Print a commented configuration for three hosts that share a VIP, or one generated from the flags
    Config {
        /// Convert this keepalived or HAProxy file, and warn about each line that is not carried over (repeatable)
        #[arg(long, value_name = "FILE")]
        from: Vec<PathBuf>,

        /// Forward HAProxy's ports in the kernel: faster, but without timeouts, queues, logs and the host's firewall
        #[arg(long, requires = "from")]
        kernel: bool,

        #[command(flatten)]
        flags: Box<Flags>,
    },
    /// Print a static Pod that runs kube-vip with a configuration file from the host
    Manifest,
}

impl Sample {
    /// Prints a sample: a configuration file, converted from another program's with `--from` or built from the flags,
    /// or a manifest.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        // Flags are ignored beside a `--config` file, but this command has none.
        let has_file = false;
        match &self.action {
            Action::Config { from: files_to_convert, kernel: prefers_kernel_forwarding, flags }
                if !files_to_convert.is_empty() =>
            {
                let mut overrides = Overrides::default();
                flags.add_to(&mut overrides, has_file);
                import::run(files_to_convert, &overrides, *prefers_kernel_forwarding)
            }
            Action::Config { flags, .. } if flags.is_empty() => output::print(SAMPLE),
            Action::Config { flags, .. } => {
                let mut overrides = Overrides::default();
                let flags_with_sample_defaults = flags.clone().or_sample();
                flags_with_sample_defaults.add_to(&mut overrides, has_file);
                output::print(overrides.render()?)
            }
            Action::Manifest => {
                let placeholder_image = concat!("kube-vip:", env!("CARGO_PKG_VERSION"));
                output::print(MANIFEST.replace(placeholder_image, crate::manifest::DEFAULT_IMAGE))
            }
        }
    }
}
