//! Prepares the tests of release files: the files themselves, and the Debian systems that run them.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Result;

use super::{Kernel, PROGRAM, Store, Tools, are_needed};
use crate::package::{self, target::Target};
use crate::publish::Registry;
use crate::setup::Need;
use crate::toolchain::ToolchainArgs;
use crate::{clusters, paths};

/// Environment variable for the directory of release files.
const VARIABLE: &str = "KUBE_VIP_PACKAGE";

/// The tests' nodes find any registry in the lab.
const REPOSITORY: &str = "registry.example/team/kube-vip";

const RELEASE: &str = "trixie";

/// Ignored tests with common prerequisites.
struct Group {
    program: &'static str,
    prefix: &'static str,
    target: Target,
    kernels: &'static [Kernel],
    tools: &'static [Tools],
}

const GROUPS: [Group; 7] = [
    Group {
        program: "install",
        prefix: "roots::amd64",
        target: Target::Amd64,
        kernels: &[],
        tools: &[
            with_nss("nss-11-amd64", "bullseye", "amd64"),
            with_nss("nss-12-amd64", "bookworm", "amd64"),
            with_nss("nss-13-amd64", "trixie", "amd64"),
        ],
    },
    Group {
        program: "install",
        prefix: "roots::arm64",
        target: Target::Arm64,
        kernels: &[],
        tools: &[
            with_nss("nss-11-arm64", "bullseye", "arm64"),
            with_nss("nss-12-arm64", "bookworm", "arm64"),
            with_nss("nss-13-arm64", "trixie", "arm64"),
            Tools {
                name: "qemu-user",
                release: RELEASE,
                architecture: "amd64",
                packages: &["qemu-user"],
            },
        ],
    },
    Group {
        program: "install",
        prefix: "install::",
        target: Target::Amd64,
        kernels: &[],
        tools: &[Tools {
            name: "systemd-amd64",
            release: RELEASE,
            architecture: "amd64",
            packages: &["?essential", "containerd", "rpm", "systemd"],
        }],
    },
    Group {
        program: "cluster",
        prefix: "cluster::install::",
        target: Target::Amd64,
        kernels: &[],
        tools: &[Tools {
            name: "registry",
            release: "bookworm",
            architecture: "amd64",
            packages: &["docker-registry"],
        }],
    },
    Group {
        program: PROGRAM,
        prefix: "kernels::arm::arm64",
        target: Target::Arm64,
        kernels: &[
            Kernel::of("6.12-arm64", RELEASE, "arm64", "linux-image-cloud-arm64"),
            Kernel::of("6.12-arm64-16k", RELEASE, "arm64", "linux-image-arm64-16k"),
        ],
        tools: &[busybox("busybox-arm64", "arm64")],
    },
    Group {
        program: PROGRAM,
        prefix: "kernels::arm::pages_of_64_kib",
        target: Target::Arm64,
        kernels: &[Kernel::of("6.12-arm64-64k", RELEASE, "arm64", "linux-source-6.12")],
        tools: &[busybox("busybox-arm64", "arm64")],
    },
    Group {
        program: PROGRAM,
        prefix: "kernels::arm::armv7",
        target: Target::Armv7,
        kernels: &[Kernel::of("6.12-armv7", RELEASE, "armhf", "linux-image-armmp")],
        tools: &[busybox("busybox-armv7", "armhf")],
    },
];

const fn with_nss(name: &'static str, release: &'static str, architecture: &'static str) -> Tools {
    let packages = &["libc-bin", "libnss-mdns", "libnss-myhostname", "libnss-systemd"];
    Tools { name, release, architecture, packages }
}

const fn busybox(name: &'static str, architecture: &'static str) -> Tools {
    Tools { name, release: RELEASE, architecture, packages: &["busybox-static"] }
}

/// Prepares the groups that these arguments of `cargo test` select; returns their environment. The release files
/// are built unless they are `given`.
pub(crate) fn ensure_for(
    arguments: &[String],
    given: Option<&Path>,
    toolchain: ToolchainArgs,
) -> Result<Vec<(&'static str, OsString)>> {
    let (mut variables, mut targets) = (Vec::new(), Vec::new());
    for group in selected(arguments) {
        if !group.kernels.is_empty() {
            super::setup(&[Need::Machines, Need::Arm], toolchain)?;
        }
        if group.kernels.iter().any(Kernel::is_compiled) {
            super::setup(&[Need::Kbuild], toolchain)?;
            package::target::prepare(&[group.target])?;
        }
        if group.program == "cluster" {
            Registry::ensure_skopeo()?;
            variables.push(("KUBE_VIP_XTASK", std::env::current_exe()?.into()));
        }
        variables.push((super::VARIABLE, Store::with(group.kernels, group.tools)?.into()));
        if !targets.contains(&group.target) {
            targets.push(group.target);
        }
    }

    if let Some(directory) = given {
        variables.push((VARIABLE, directory.into()));
    } else if !targets.is_empty() {
        // A complete release in target/package must survive a test of one architecture.
        let directory = paths::target().join("xtask/package");
        package::make(&targets, &directory, Some(REPOSITORY), toolchain)?;
        variables.push((VARIABLE, directory.into()));
    }
    Ok(variables)
}

fn selected(arguments: &[String]) -> impl Iterator<Item = &'static Group> {
    let ignored = arguments.iter().any(|word| word == "--ignored" || word == "--include-ignored");
    GROUPS.iter().filter(move |group| {
        let runs = group.program != "cluster" || clusters::are_requested(arguments);
        ignored && runs && are_needed(arguments, group.program, &[group.prefix])
    })
}

#[cfg(test)]
mod tests {
    use super::selected;

    #[test]
    fn only_selected_tests_are_prepared() {
        for (words, expected) in [
            (
                "kernels::arm -- --ignored",
                "kernels::arm::arm64 kernels::arm::pages_of_64_kib kernels::arm::armv7",
            ),
            ("kernels::arm::armv7_serves -- --include-ignored", "kernels::arm::armv7"),
            ("install:: -- --ignored", "install::"),
            ("--test install -- --ignored", "roots::amd64 roots::arm64 install::"),
            ("cluster::install -- --ignored", "cluster::install::"),
            ("", ""),
            ("cluster::", ""),
            ("kernels::host -- --ignored", ""),
            ("-- --ignored outage::mixed coexistence::upgrade", ""),
        ] {
            let arguments: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
            let prefixes: Vec<_> = selected(&arguments).map(|group| group.prefix).collect();
            assert_eq!(prefixes.join(" "), expected, "{words}");
        }
    }
}
