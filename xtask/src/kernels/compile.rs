//! A kernel for arm64 with pages of 64 KiB. Debian ships none, so it is compiled from Debian's source.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};

use super::debian::{Debian, ROOT};
use crate::child;

const OPTIONS: &str = include_str!("arm64-64k.config");

/// Leaves the kernel below `directory` as a Debian package would. `package` has the source.
pub(super) fn kernel(directory: &Path, release: &str, package: &str) -> Result<String> {
    Debian::fetch(directory, release, "arm64")?.unpack_alone(package)?;
    let root = directory.join(ROOT);
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(root.join(format!("usr/src/{package}.tar.xz"))).current_dir(directory);
    child::hidden(&mut tar, &format!("unpacking {package}"), "kernel")?;
    fs::remove_dir_all(root.join("usr"))?;

    let source = directory.join(package);
    fs::write(source.join("all.config"), OPTIONS)?;
    let mut configure = make(&source);
    child::hidden(configure.args(["KCONFIG_ALLCONFIG=1", "allnoconfig"]), "configuring", "kernel")?;
    let refused = refused(OPTIONS, &fs::read_to_string(source.join(".config"))?);
    ensure!(refused.is_empty(), "{package}: options dropped for unmet dependencies: {refused:?}");
    let jobs = format!("-j{}", thread::available_parallelism()?);
    child::hidden(make(&source).args([&jobs, "Image"]), "compiling Linux", "kernel")?;

    let version = fs::read_to_string(source.join("include/config/kernel.release"))?;
    let version = version.trim();
    for (built, path, name) in [
        ("arch/arm64/boot/Image", "boot".to_owned(), "vmlinuz"),
        ("modules.builtin", format!("lib/modules/{version}"), "modules.builtin"),
    ] {
        fs::create_dir_all(root.join(&path))?;
        fs::copy(source.join(built), root.join(path).join(name)).context(built)?;
    }
    Ok(format!("compiled {version}"))
}

fn make(source: &Path) -> Command {
    let mut make = Command::new("make");
    make.args(["ARCH=arm64", "CROSS_COMPILE=aarch64-linux-gnu-"]).current_dir(source);
    make
}

/// Kconfig drops an option silently when its dependencies are off.
fn refused<'a>(wanted: &'a str, config: &str) -> Vec<&'a str> {
    let options = wanted.lines().filter(|line| line.starts_with("CONFIG_"));
    options.filter(|option| !config.lines().any(|line| line == *option)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_dropped_option_is_named() {
        let wanted = "# Why.\nCONFIG_A=y\n\nCONFIG_B=y\n";
        let config = "CONFIG_A=y\n# CONFIG_B is not set\nCONFIG_BB=y\n";
        assert_eq!(super::refused(wanted, config), ["CONFIG_B=y"]);
    }
}
