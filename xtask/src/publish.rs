//! `cargo xtask publish`: pushes a release's image and chart to a registry.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::image::name::{self, Name};
use crate::package::VERSION;
use crate::progress::Step;
use crate::{child, packages, paths};

/// Push the image and the Helm chart of `cargo xtask package` to a registry
///
/// The image becomes REPOSITORY:VERSION, and the chart REPOSITORY/charts/kube-vip:VERSION. Needs helm, and the logins
/// of skopeo and helm; `docker login` serves both. The last line on standard output is the image's digest.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  cargo xtask package --repository registry.local/kube-vip
  cargo xtask publish registry.local/kube-vip")]
pub(crate) struct Args {
    /// The image's name, without a tag
    #[arg(value_parser = name::repository)]
    repository: String,
    /// The release files (default: target/package)
    #[arg(long, value_name = "DIRECTORY")]
    files: Option<PathBuf>,
    #[command(flatten)]
    registry: Registry,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Registry {
    /// The registry has no TLS
    #[arg(long)]
    plain_http: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let directory = args.files.clone().unwrap_or_else(|| paths::target().join("package"));
    let mut verify = Command::new("sha256sum");
    verify.args(["--check", "SHA256SUMS"]).current_dir(&directory);
    child::output(&mut verify).with_context(|| {
        format!("{} has no intact release; `cargo xtask package` writes one", directory.display())
    })?;

    let helm = paths::find_program("helm").context("failed to find helm; add it to PATH")?;
    Registry::ensure_skopeo()?;

    // The chart comes last, because it names the image.
    let image = directory.join(format!("kube-vip-{VERSION}-image.tar"));
    let digest = args.registry.push_image(&image, &Name::parse(&args.repository)?)?;
    let chart = directory.join(format!("kube-vip-{VERSION}.tgz"));
    args.registry.push_chart(&helm, &chart, &args.repository)?;

    println!("{digest}");
    Ok(())
}

impl Registry {
    pub(crate) fn ensure_skopeo() -> Result<()> {
        if paths::find_program("skopeo").is_some() {
            return Ok(());
        }
        packages::install(&["skopeo".to_owned()], "skopeo, which pushes images")
    }

    /// Returns the image's digest.
    pub(crate) fn push_image(&self, archive: &Path, name: &Name) -> Result<String> {
        let step = Step::start(&format!("pushing {name}"), "with skopeo");
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--all", "--quiet", "--retry-times=3", "--digestfile=/dev/stdout"]);
        if self.plain_http {
            skopeo.arg("--dest-tls-verify=false");
        }
        skopeo.arg(format!("oci-archive:{}", archive.display())).arg(format!("docker://{name}"));

        let digest = child::output(&mut skopeo).with_context(|| {
            format!("failed to push {name}; the registry may need `skopeo login`, or --plain-http")
        })?;
        step.done(&digest);
        Ok(digest)
    }

    fn push_chart(&self, helm: &Path, chart: &Path, repository: &str) -> Result<()> {
        let location = format!("oci://{repository}/charts");
        let step = Step::start(&format!("pushing {location}/kube-vip"), "with helm");
        let mut push = Command::new(helm);
        push.arg("push").arg(chart).arg(&location);
        if self.plain_http {
            push.arg("--plain-http");
        }

        child::output(&mut push).with_context(|| {
            format!("failed to push the chart to {location}; the registry may need `helm registry login`")
        })?;
        step.done(VERSION);
        Ok(())
    }
}
