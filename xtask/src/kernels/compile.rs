//! Kernels without BTF, and for arm64 with pages of 64 KiB. Debian ships none, so they are compiled from its source.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};

use super::Kernel;
use super::debian::{Debian, ROOT};
use crate::child;

const OPTIONS: &str = include_str!("no-btf.config");

struct Architecture {
    variables: &'static [&'static str],
    image: &'static str,
    options: &'static str,
}

const ARM64: Architecture = Architecture {
    variables: &["ARCH=arm64", "CROSS_COMPILE=aarch64-linux-gnu-"],
    image: "arch/arm64/boot/Image",
    options: "CONFIG_ARM64_64K_PAGES=y\nCONFIG_ARM64_VA_BITS_48=y\nCONFIG_PCI_HOST_GENERIC=y\n\
              CONFIG_SERIAL_AMBA_PL011=y\nCONFIG_SERIAL_AMBA_PL011_CONSOLE=y\n",
};

const AMD64: Architecture = Architecture {
    variables: &["ARCH=x86_64"],
    image: "arch/x86/boot/bzImage",
    options: "CONFIG_64BIT=y\nCONFIG_SERIAL_8250=y\nCONFIG_SERIAL_8250_CONSOLE=y\n",
};

/// Leaves the kernel below `directory` as a Debian package would.
pub(super) fn kernel(directory: &Path, kernel: &Kernel) -> Result<String> {
    let Kernel { release, package, .. } = *kernel;
    let architecture = if kernel.architecture == "arm64" { ARM64 } else { AMD64 };
    let options = [OPTIONS, architecture.options].concat();
    let make = |source: &Path| {
        let mut make = Command::new("make");
        make.args(architecture.variables).current_dir(source);
        make
    };

    Debian::fetch(directory, release, kernel.architecture)?.unpack_alone(package)?;
    let root = directory.join(ROOT);
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(root.join(format!("usr/src/{package}.tar.xz"))).current_dir(directory);
    child::hidden(&mut tar, &format!("unpacking {package}"), "kernel")?;
    fs::remove_dir_all(root.join("usr"))?;

    let source = directory.join(package);
    fs::write(source.join("all.config"), &options)?;
    let mut configure = make(&source);
    child::hidden(configure.args(["KCONFIG_ALLCONFIG=1", "allnoconfig"]), "configuring", "kernel")?;
    let refused = refused(&options, &fs::read_to_string(source.join(".config"))?);
    ensure!(refused.is_empty(), "{package}: options dropped for unmet dependencies: {refused:?}");
    let jobs = format!("-j{}", thread::available_parallelism()?);
    let image = architecture.image.rsplit('/').next().unwrap_or_default();
    child::hidden(make(&source).args([&jobs, image]), "compiling Linux", "kernel")?;

    let version = fs::read_to_string(source.join("include/config/kernel.release"))?;
    let version = version.trim();
    for (built, path, name) in [
        (architecture.image, "boot".to_owned(), "vmlinuz"),
        ("modules.builtin", format!("lib/modules/{version}"), "modules.builtin"),
    ] {
        fs::create_dir_all(root.join(&path))?;
        fs::copy(source.join(built), root.join(path).join(name)).context(built)?;
    }
    Ok(format!("compiled {version}"))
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
