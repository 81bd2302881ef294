//! Builds the RPM package.

use anyhow::Result;
use rpm::{BuildConfig, CompressionWithLevel, FileOptions, PackageBuilder};

use super::VERSION;
use super::content::{Content, KUBECTL_PLUGIN};
use super::target::Target;

const SUMMARY: &str = "Virtual IP and load balancer for Kubernetes and plain hosts";

/// rpm removes only the directories that a package owns, and the shells may not be installed.
const DIRECTORIES: [&str; 7] = [
    "/usr/share/bash-completion",
    "/usr/share/bash-completion/completions",
    "/usr/share/doc/kube-vip",
    "/usr/share/fish",
    "/usr/share/fish/vendor_completions.d",
    "/usr/share/zsh",
    "/usr/share/zsh/site-functions",
];

const POST_INSTALL: &str = include_str!("postinst.sh");

/// `$1` is the number of versions left installed, so 0 means removal rather than upgrade.
const PRE_UNINSTALL: &str = "if [ \"$1\" = 0 ]; then
    if [ -d /run/systemd/system ]; then
        systemctl disable --now kube-vip.service || true
    fi
    kube-vip cleanup --all || true
fi
";

const POST_UNINSTALL: &str = "if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
";

pub(super) fn pack(content: &Content, target: Target, time: i64) -> Result<Vec<u8>> {
    let config = BuildConfig::default()
        .source_date(u32::try_from(time)?)
        .compression(CompressionWithLevel::Gzip(9));
    let license = env!("CARGO_PKG_LICENSE");
    let mut package = PackageBuilder::new("kube-vip", VERSION, license, target.red_hat(), SUMMARY);
    package.using_config(config).release("1").build_host("kube-vip").description(SUMMARY);
    for directory in DIRECTORIES {
        package.with_dir_entry(FileOptions::dir(directory).permissions(0o755))?;
    }
    for file in &content.files {
        let mode = if file.is_program { 0o755 } else { 0o644 };
        let options = FileOptions::new(format!("/{}", file.path)).permissions(mode);
        package.with_file_contents(file.content.clone(), options)?;
    }
    package
        .with_symlink(FileOptions::symlink(format!("/{KUBECTL_PLUGIN}"), "kube-vip"))?
        .post_install_script(POST_INSTALL)
        .pre_uninstall_script(PRE_UNINSTALL)
        .post_uninstall_script(POST_UNINSTALL);
    let mut bytes = Vec::new();
    package.build()?.write(&mut bytes)?;
    Ok(bytes)
}
