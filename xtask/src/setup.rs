//! `cargo xtask setup`: finds or installs the prerequisites of the other commands.

use std::env::consts::ARCH;

use anyhow::{Context, Result, bail};

use crate::linker::{self, Linker};
use crate::packages::{self, Program};
use crate::progress::note;
use crate::toolchain::{self, Choice, Kind, Toolchain, ToolchainArgs};
use crate::{go, kubernetes, paths};

/// Debian packages for rustc, cargo and a prebuilt BPF `core`.
const PREBUILT_PACKAGES: &[&str] = &["rustc-web", "cargo-web", "libstd-rust-web-dev-bpf"];

/// Tools for the lab tests, demo and benchmarks.
const LAB_PROGRAMS: &[Program] = &[
    Program { name: "ip", package: "iproute2", why: "makes the lab's hosts and links" },
    Program { name: "ethtool", package: "ethtool", why: "switches off offloads on lab links" },
    Program { name: "tcpdump", package: "tcpdump", why: "captures on lab links" },
    Program { name: "nft", package: "nftables", why: "masquerade rules in lab hosts" },
    Program { name: "iptables", package: "iptables", why: "kube-proxy's rules" },
    Program { name: "ipset", package: "ipset", why: "address sets of network plugins and IPVS" },
    Program { name: "ping", package: "iputils-ping", why: "echo requests to a VIP" },
    Program { name: "curl", package: "curl", why: "requests through the HTTP proxy" },
    Program { name: "openssl", package: "openssl", why: "creates X.509 v1 certificates" },
    Program { name: "sysctl", package: "procps", why: "kernel settings of lab hosts" },
    Program { name: "nsenter", package: "util-linux", why: "enters lab hosts" },
    Program { name: "unshare", package: "util-linux", why: "makes lab hosts" },
    Program { name: "strace", package: "strace", why: "imitates the uname of other systems" },
    Program { name: "bpftool", package: "bpftool", why: "shows programs and maps" },
    Program { name: "keepalived", package: "keepalived", why: "a VRRP peer" },
    Program { name: "ipvsadm", package: "ipvsadm", why: "a load balancer to compare with" },
    Program { name: "haproxy", package: "haproxy", why: "a load balancer to migrate from" },
    Program { name: "redis-check-rdb", package: "redis-tools", why: "a database to fail over" },
    Program { name: "gtlsclient", package: "ngtcp2-client", why: "HTTP/3 downloads" },
    Program { name: "gtlsserver", package: "ngtcp2-server", why: "an HTTP/3 backend" },
    Program { name: "killall", package: "psmisc", why: "a tracked command" },
    Program { name: "systemctl", package: "systemd", why: "tests the systemd unit" },
];

/// The programs that read the status page, the metrics and captures in tests.
const OBSERVER_PROGRAMS: &[Program] = &[
    Program { name: "chromedriver", package: "chromium-driver", why: "tests the status page" },
    Program { name: "promtool", package: "prometheus", why: "tests alerts and the dashboard" },
    Program { name: "tshark", package: "tshark", why: "reads captures" },
];

const SCRIPT_LINTERS: &[Program] = &[
    Program { name: "eslint", package: "eslint", why: "lints the status page" },
    Program { name: "tsc", package: "node-typescript", why: "checks the status page's types" },
];

/// Tools for the VM tests.
const MACHINE_PROGRAMS: &[Program] = &[
    Program {
        name: "qemu-system-x86_64",
        package: "qemu-system-x86",
        why: "runs other kernels in virtual machines",
    },
    Program { name: "xz", package: "xz-utils", why: "unpacks kernel modules" },
    Program { name: "strip", package: "binutils", why: "shrinks binaries for VMs" },
    Program { name: "apparmor_parser", package: "apparmor", why: "loads AppArmor profiles in VMs" },
    Program {
        name: "checkpolicy",
        package: "checkpolicy",
        why: "compiles SELinux policies for VMs",
    },
];

/// Tools for ARM virtual machines.
const ARM_PROGRAMS: &[Program] = &[Program {
    name: "qemu-system-aarch64",
    package: "qemu-system-arm",
    why: "runs programs for ARM in virtual machines",
}];

/// Kernel build tools, apart from the compiler.
const KBUILD_PROGRAMS: &[Program] = &[
    Program { name: "make", package: "make", why: "compiles a kernel without BTF" },
    Program { name: "flex", package: "flex", why: "builds Kconfig's parser" },
    Program { name: "bison", package: "bison", why: "builds Kconfig's parser" },
    Program { name: "bc", package: "bc", why: "computes the kernel's time constants" },
];

/// Builds the Kubernetes binaries. Any version can download the required one.
const GO: Program =
    Program { name: "go", package: "golang-go", why: "compiles the API server of the tests" };

/// Build dependencies of bpf-linker, apart from LLVM.
const BUILD_PROGRAMS: &[Program] = &[
    Program { name: "cc", package: "gcc", why: "builds bpf-linker" },
    Program { name: "c++", package: "g++", why: "builds bpf-linker against LLVM" },
];

/// Install the prerequisites of the other commands
///
/// Looks for a compiler with core for the BPF target, bpf-linker, the lab's network tools, QEMU, Go, Chromium,
/// Prometheus and eslint. Installs missing packages with apt-get, which needs root, and bpf-linker with
/// `cargo install`. Then fetches the Kubernetes binaries with micromamba or builds them with Go.
/// The other commands install their own prerequisites, so running this is optional.
///
/// Compilers are tried in this order: --toolchain; a rustc with core for bpfel-unknown-none (/usr/bin/rustc or
/// `KUBE_VIP_BPF_RUSTC`); a nightly with rust-src; installing Debian's packages. bpf-linker is taken from
/// `KUBE_VIP_BPF_LINKER` or PATH.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask setup                        install what is missing
  cargo xtask setup --check                report without installing
  cargo xtask setup --toolchain nightly    no packages for the compiler: use nightly and rust-src")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Only report; exit code 1 if something is missing
    #[arg(long)]
    check: bool,
}

/// A group of prerequisites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// A compiler for the eBPF programs.
    Toolchain,
    /// bpf-linker.
    Linker,
    /// The lab's networking tools.
    Lab,
    /// QEMU and other tools for VM tests.
    Machines,
    /// QEMU for ARM.
    Arm,
    /// Kernel build tools.
    Kbuild,
    /// Go of any version.
    Go,
    /// Clippy for the eBPF toolchain.
    BpfClippy,
    /// Chromium, Prometheus and tshark.
    Observers,
    /// eslint and tsc.
    ScriptLinters,
}

/// The eBPF compiler and linker, if they were requested.
#[derive(Debug, Default)]
pub(crate) struct Tools {
    toolchain: Option<Toolchain>,
    linker: Option<Linker>,
}

impl Tools {
    pub(crate) fn toolchain(&self) -> Result<&Toolchain> {
        self.toolchain.as_ref().context("setup was not asked for the BPF toolchain")
    }

    pub(crate) fn linker(&self) -> Result<&Linker> {
        self.linker.as_ref().context("setup was not asked for bpf-linker")
    }
}

/// The installed and missing prerequisites.
#[derive(Debug, Default)]
struct Survey {
    tools: Tools,
    /// The error to report if the toolchain cannot be installed.
    stop: Option<String>,
    there: Vec<String>,
    missing: Vec<String>,
    packages: Vec<String>,
}

impl Survey {
    fn lacks(&mut self, what: String, packages: impl IntoIterator<Item = String>) {
        self.missing.push(what);
        for package in packages {
            if !self.packages.contains(&package) {
                self.packages.push(package);
            }
        }
    }

    fn programs(&mut self, programs: &[Program]) {
        for program in programs {
            match paths::find_program(program.name) {
                Some(path) => self.there.push(path.display().to_string()),
                None => self.lacks(
                    format!("{}: {}", program.name, program.why),
                    [program.package.to_owned()],
                ),
            }
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let needs = [
        Need::Toolchain,
        Need::Linker,
        Need::Lab,
        Need::Machines,
        Need::Go,
        Need::Observers,
        Need::ScriptLinters,
    ];
    let survey = survey(&needs, args.toolchain)?;
    for line in &survey.there {
        note(&format!("found:   {line}"));
    }
    for line in &survey.missing {
        note(&format!("missing: {line}"));
    }
    if survey.missing.is_empty() {
        note("all prerequisites found");
        return if args.check { Ok(()) } else { compile() };
    }
    if args.check {
        let stop = survey.stop.unwrap_or_else(|| {
            "`cargo xtask setup` installs it (packages need root, bpf-linker does not)".to_owned()
        });
        bail!("{} missing\n{stop}", survey.missing.len());
    }
    install(survey, &needs, args.toolchain)?;
    note("all prerequisites installed");
    compile()
}

/// Fetches or builds the Kubernetes binaries and Helm.
fn compile() -> Result<()> {
    kubernetes::Programs::ensure(kubernetes::Release::Quickest)?.add_helm()
}

/// Installs any missing prerequisites. Prints nothing if there are none.
pub(crate) fn ensure(needs: &[Need], toolchain: ToolchainArgs) -> Result<Tools> {
    let survey = survey(needs, toolchain)?;
    if survey.missing.is_empty() { Ok(survey.tools) } else { install(survey, needs, toolchain) }
}

fn survey(needs: &[Need], args: ToolchainArgs) -> Result<Survey> {
    let mut survey = Survey::default();
    if needs.contains(&Need::Toolchain) {
        match toolchain::choose(args.toolchain, toolchain::probe, packages::can_install())? {
            Choice::Use(found) => {
                survey.there.push(found.describe());
                survey.tools.toolchain = Some(found);
            }
            Choice::InstallPrebuilt => survey.lacks(
                format!("a rustc with core for {}", toolchain::BPF_TARGET),
                PREBUILT_PACKAGES.iter().map(ToString::to_string),
            ),
            Choice::Stop(wanted) => {
                survey.lacks("a compiler for the eBPF programs".to_owned(), []);
                survey.stop = Some(toolchain::install_instructions(wanted));
            }
        }
    }
    if needs.contains(&Need::Linker) {
        survey.tools.linker = linker::find()?;
        match &survey.tools.linker {
            Some(found) => {
                survey.there.push(format!(
                    "bpf-linker {} ({})",
                    found.version,
                    found.path.display()
                ));
            }
            None => survey_linker(&mut survey)?,
        }
    }
    if needs.contains(&Need::Lab) {
        survey.programs(LAB_PROGRAMS);
    }
    // The default test kernels exist only for x86-64.
    if needs.contains(&Need::Machines) && ARCH == "x86_64" {
        survey.programs(MACHINE_PROGRAMS);
    }
    if needs.contains(&Need::Arm) {
        survey.programs(ARM_PROGRAMS);
    }
    if needs.contains(&Need::Kbuild) {
        survey.programs(KBUILD_PROGRAMS);
        if !std::path::Path::new("/usr/include/gelf.h").exists() {
            survey.lacks("libelf, for the kernel's objtool".to_owned(), ["libelf-dev".to_owned()]);
        }
    }
    if needs.contains(&Need::Observers) {
        survey.programs(OBSERVER_PROGRAMS);
    }
    if needs.contains(&Need::ScriptLinters) {
        survey.programs(SCRIPT_LINTERS);
    }
    if needs.contains(&Need::Go) {
        match go::any() {
            Some(path) => survey.there.push(path.display().to_string()),
            None => survey.programs(&[GO]),
        }
    }
    if needs.contains(&Need::BpfClippy) {
        survey_clippy(&mut survey);
    }
    Ok(survey)
}

/// The LLVM version of Debian 12's rustc-web, assumed while no compiler is installed.
const PREBUILT_LLVM: u32 = 22;

fn survey_linker(survey: &mut Survey) -> Result<()> {
    let major = match &survey.tools.toolchain {
        Some(toolchain) => linker::llvm_major(toolchain)?,
        None => PREBUILT_LLVM,
    };
    let llvm = linker::llvm_prefix(major).join("bin/llvm-config").is_file();
    let libraries = ["libzstd-dev", "zlib1g-dev", "libxml2-dev"].map(str::to_owned);
    let packages = [format!("llvm-{major}-dev"), format!("libpolly-{major}-dev")];
    survey.lacks(
        format!("bpf-linker {}", linker::VERSION),
        packages.into_iter().chain(libraries).filter(|_| !llvm),
    );
    survey.programs(BUILD_PROGRAMS);
    Ok(())
}

fn survey_clippy(survey: &mut Survey) {
    let kind = match &survey.tools.toolchain {
        Some(toolchain) if toolchain.rustc.with_file_name("cargo-clippy").is_file() => return,
        Some(toolchain) => toolchain.kind,
        // The compiler is about to be installed from packages.
        None => Kind::Prebuilt,
    };
    match kind {
        Kind::Prebuilt => {
            survey.lacks("clippy for the eBPF programs".to_owned(), ["rust-web-clippy".to_owned()]);
        }
        Kind::Nightly => {
            survey.lacks("clippy for the eBPF programs".to_owned(), []);
            survey.stop = Some(
                "the nightly has no clippy; add it with\n  \
                 rustup component add clippy --toolchain nightly"
                    .to_owned(),
            );
        }
    }
}

fn install(survey: Survey, needs: &[Need], args: ToolchainArgs) -> Result<Tools> {
    if let Some(stop) = survey.stop {
        bail!("{stop}");
    }
    if !survey.packages.is_empty() {
        packages::install(&survey.packages, &survey.missing.join("; "))?;
    }
    let mut after = self::survey(needs, args)?;
    if let Some(stop) = after.stop {
        bail!("{stop}");
    }
    if !after.packages.is_empty() {
        bail!(
            "still missing after installing packages: {}\n{}",
            after.missing.join("; "),
            toolchain::install_instructions(args.toolchain)
        );
    }
    if needs.contains(&Need::Linker) && after.tools.linker.is_none() {
        after.tools.linker = Some(linker::install(after.tools.toolchain()?)?);
    }
    Ok(after.tools)
}

#[cfg(test)]
mod tests {
    use super::{Survey, survey_clippy};

    #[test]
    fn clippy_is_installed_together_with_a_missing_compiler() {
        let mut survey = Survey::default();
        survey_clippy(&mut survey);
        assert_eq!(survey.packages, ["rust-web-clippy"]);
    }
}
