//! Downloads the Debian kernels and tools that tests use, into a cache shared by all checkouts.

mod compile;
mod debian;
pub(crate) mod release;

use std::env;
use std::env::consts::ARCH;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail};

use self::debian::Debian;
use crate::progress::Step;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{store, test_targets};

/// Environment variable for a directory of unpacked kernels, laid out as `6.1/boot` and `6.1/lib/modules`.
pub(crate) const VARIABLE: &str = "KUBE_VIP_KERNELS";

#[derive(Clone, Copy, Debug)]
struct Kernel {
    /// The name used by tests.
    name: &'static str,
    /// Debian release codename.
    release: &'static str,
    architecture: &'static str,
    /// An image package, a metapackage or a source package.
    package: &'static str,
}

impl Kernel {
    const fn of(
        name: &'static str,
        release: &'static str,
        architecture: &'static str,
        package: &'static str,
    ) -> Self {
        Self { name, release, architecture, package }
    }

    fn is_compiled(&self) -> bool {
        self.package.starts_with("linux-source")
    }

    /// The amd64 cloud kernel of a release.
    const fn here(name: &'static str, release: &'static str) -> Self {
        Self::of(name, release, "amd64", "linux-image-cloud-amd64")
    }
}

const KERNELS: [Kernel; 4] = [
    Kernel::here("5.10", "bullseye"),
    Kernel::here("6.1", "bookworm"),
    Kernel::here("6.12", "trixie"),
    Kernel::of("6.18", "trixie-backports", "amd64", "linux-image-6.18.15+deb13-cloud-amd64"),
];

const WITHOUT_BTF: Kernel = Kernel::of("6.12-amd64-no-btf", "trixie", "amd64", "linux-source-6.12");

/// Name prefixes of the tests that need kernels.
const TESTS: [&str; 8] = [
    "kernels::cards::",
    "kernels::confined::",
    "kernels::host::",
    "kernels::ipvs::",
    "kernels::platforms::",
    "kernels::stacked::",
    "kernels::verifier::",
    "kernels::vlan::",
];

/// The test binary and package that contain those tests.
const PROGRAM: &str = "kernels";
const TESTS_PACKAGE: &str = "kube-vip-tests";

/// Like [`ensure`], or `None` if these `cargo test` arguments select no test that needs a kernel.
pub(crate) fn ensure_for(
    arguments: &[String],
    toolchain: ToolchainArgs,
) -> Result<Option<PathBuf>> {
    let mut compiled = None;
    if runs_ignored(arguments) && are_needed(arguments, PROGRAM, &["kernels::without_btf::"]) {
        setup(&[Need::Machines, Need::Kbuild], toolchain)?;
        compiled = Some(Store::with(&[WITHOUT_BTF], &[BUSYBOX])?);
    }
    if !are_needed(arguments, PROGRAM, &TESTS) {
        return Ok(compiled);
    }
    let kernels = ensure(toolchain);
    let instead = "to skip the kernel tests, run\n  cargo xtask test -- --skip kernels::";
    kernels.map(Some).map_err(|error| error.context(instead))
}

/// Installs the VM tools, downloads the kernels and returns their directory.
pub(crate) fn ensure(toolchain: ToolchainArgs) -> Result<PathBuf> {
    setup(&[Need::Machines], toolchain)?;
    Store::with(&KERNELS, &[BUSYBOX])
}

fn setup(needs: &[Need], toolchain: ToolchainArgs) -> Result<()> {
    if ARCH != "x86_64" {
        bail!("VM tests require x86_64, but this machine is {ARCH}");
    }
    setup::ensure(needs, toolchain).map(drop)
}

/// A root file system: packages of a Debian release, unpacked with their dependencies.
#[derive(Clone, Copy, Debug)]
struct Tools {
    /// Also the key in the cache, so it must change with the packages.
    name: &'static str,
    release: &'static str,
    architecture: &'static str,
    packages: &'static [&'static str],
}

/// The shell of guests with this machine's architecture.
const BUSYBOX: Tools = Tools {
    name: "busybox-amd64",
    release: "trixie",
    architecture: "amd64",
    packages: &["busybox-static"],
};

/// Only unpacked, because installing them would start system services.
const ROUTERS: Tools = Tools {
    name: "routers",
    release: "bookworm",
    architecture: "amd64",
    packages: &["frr", "bird2", "gobgpd"],
};

/// The variable that tells the lab where FRR, BIRD and GoBGP are unpacked, and its value.
pub(crate) fn routers() -> Result<(&'static str, PathBuf)> {
    Ok(("KUBE_VIP_ROUTERS", Store::with(&[], &[ROUTERS])?.join(ROUTERS.name)))
}

/// Whether the tests that these arguments of `cargo test` choose may need [`routers`].
pub(crate) fn need_routers(arguments: &[String]) -> bool {
    are_needed(
        arguments,
        "suites",
        &[
            "bgp::",
            "continuity::",
            "egress::paths::",
            "guides::",
            "handover::locality::",
            "pools::",
            "routing_table::",
            "without_bpf::",
        ],
    ) || are_needed(arguments, "compare", &["regressions::"])
}

const GATEWAYS: Tools = Tools {
    name: "gateways-2",
    packages: &[
        "busybox",
        "dnsmasq-base",
        "kea-dhcp4-server",
        "kea-dhcp6-server",
        "miniupnpd-nftables",
    ],
    ..ROUTERS
};

/// Like [`routers`] for dnsmasq, Kea, udhcpd and miniupnpd, if the tests that these arguments choose need them.
pub(crate) fn gateways(arguments: &[String]) -> Result<Option<(&'static str, PathBuf)>> {
    if !are_needed(arguments, "suites", &["dhcp::", "services::proxy::", "upnp::"])
        && !are_needed(arguments, PROGRAM, &["kernels::vlan::"])
    {
        return Ok(None);
    }
    Ok(Some(("KUBE_VIP_GATEWAYS", Store::with(&[], &[GATEWAYS])?.join(GATEWAYS.name))))
}

const WIREGUARD: Tools =
    Tools { name: "wireguard", packages: &["wireguard-go", "wireguard-tools"], ..ROUTERS };

/// Like [`gateways`] for wireguard-go and `wg`.
pub(crate) fn wireguard(arguments: &[String]) -> Result<Option<(&'static str, PathBuf)>> {
    if !are_needed(arguments, "suites", &["wireguard::"])
        && !are_needed(arguments, PROGRAM, &["kernels::wireguard::"])
    {
        return Ok(None);
    }
    Ok(Some(("KUBE_VIP_WIREGUARD", Store::with(&[], &[WIREGUARD])?.join(WIREGUARD.name))))
}

const SERVERS: Tools =
    Tools { name: "servers", packages: &["mariadb-server", "nginx", "postgresql-15"], ..ROUTERS };

/// Like [`gateways`] for MariaDB, nginx and PostgreSQL.
pub(crate) fn servers(arguments: &[String]) -> Result<Option<(&'static str, PathBuf)>> {
    if !are_needed(arguments, "suites", &["haproxy::checks::"]) {
        return Ok(None);
    }
    Ok(Some(("KUBE_VIP_SERVERS", Store::with(&[], &[SERVERS])?.join(SERVERS.name))))
}

/// Only unpacked, because installing them would change this machine's firewall. The others are what their scripts run.
const FIREWALLS: Tools = Tools {
    name: "firewalls",
    packages: &[
        "fail2ban",
        "firewalld",
        "ufw",
        "coreutils",
        "dash",
        "grep",
        "nftables",
        "procps",
        "sed",
    ],
    ..ROUTERS
};

/// Like [`routers`] for ufw, firewalld and fail2ban.
pub(crate) fn firewalls() -> Result<(&'static str, PathBuf)> {
    Ok(("KUBE_VIP_FIREWALLS", Store::with(&[], &[FIREWALLS])?.join(FIREWALLS.name)))
}

/// Like [`need_routers`] for [`firewalls`], which only ignored tests use.
pub(crate) fn need_firewalls(arguments: &[String]) -> bool {
    let is_selected = are_needed(arguments, "compare", &["surroundings::"])
        || are_needed(arguments, "suites", &["haproxy::imported::firewalls::"]);
    runs_ignored(arguments) && is_selected
}

fn runs_ignored(arguments: &[String]) -> bool {
    arguments.iter().any(|word| word == "--ignored" || word == "--include-ignored")
}

/// The download cache, locked exclusively.
struct Store {
    directory: PathBuf,
    _lock: File,
}

impl Store {
    /// Downloads any missing kernels and tools, and returns the cache directory.
    fn with(kernels: &[Kernel], tools: &[Tools]) -> Result<PathBuf> {
        if let Some(named) = env::var_os(VARIABLE).filter(|path| !path.is_empty()) {
            return Ok(named.into());
        }
        let store = Self::open()?;
        let fetched = kernels.iter().try_for_each(|kernel| store.kernel(kernel));
        let fetched = fetched.and_then(|()| tools.iter().try_for_each(|tools| store.tools(tools)));
        fetched.with_context(|| {
            let names = kernels.iter().map(|it| it.name).chain(tools.iter().map(|it| it.name));
            let names = names.collect::<Vec<_>>().join(", ");
            format!("failed to fetch {names}; set {VARIABLE} to a directory that contains them")
        })?;
        // Touch the directory, because unused cache entries expire.
        File::open(&store.directory)?.set_modified(SystemTime::now())?;
        Ok(store.directory)
    }

    fn open() -> Result<Self> {
        let directory = store::cache()?.join("kernels");
        fs::create_dir_all(&directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        let lock = File::create(directory.join("lock"))?;
        lock.lock().with_context(|| format!("failed to lock {}", directory.display()))?;
        Ok(Self { directory, _lock: lock })
    }

    fn kernel(&self, kernel: &Kernel) -> Result<()> {
        self.ensure(kernel.name, &format!("Linux {}", kernel.name), |new| {
            if kernel.is_compiled() {
                return compile::kernel(new, kernel);
            }
            Debian::fetch(new, kernel.release, kernel.architecture)?.unpack_kernel(kernel.package)
        })
    }

    fn tools(&self, tools: &Tools) -> Result<()> {
        self.ensure(tools.name, &format!("tools for {}", tools.architecture), |new| {
            let debian = Debian::fetch(new, tools.release, tools.architecture)?;
            debian.unpack_with_needs(tools.packages)?;
            Ok(tools.packages.join(", "))
        })
    }

    /// Fetches a missing entry into a temporary directory and renames it into place.
    fn ensure(
        &self,
        name: &str,
        what: &str,
        fetch: impl FnOnce(&Path) -> Result<String>,
    ) -> Result<()> {
        let at = self.directory.join(name);
        if at.is_dir() {
            return Ok(());
        }
        let step = Step::start(&format!("fetching {what}"), "for tests; unpacked, not installed");
        let new = self.directory.join("new");
        let _ = fs::remove_dir_all(&new);
        let fetched = fetch(&new).with_context(|| what.to_owned())?;
        fs::rename(new.join(debian::ROOT), &at)?;
        fs::remove_dir_all(&new)?;
        step.done(&fetched);
        Ok(())
    }
}

/// Whether one of `tests`, name prefixes in a test program, is among those that these arguments choose.
fn are_needed(arguments: &[String], program: &str, tests: &[&str]) -> bool {
    let is_match =
        |name: &str| tests.iter().any(|test| test.contains(name) || name.starts_with(test));

    let mut ours = arguments.iter().map(String::as_str).take_while(|word| *word != "--");
    while let Some(word) = ours.next() {
        let chosen = match word {
            "-p" | "--package" => ours.next() == Some(TESTS_PACKAGE),
            "--test" => ours.next() == Some(program),
            flag if flag.starts_with('-') => true,
            name => is_match(name),
        };
        if !chosen {
            return false;
        }
    }

    let names = test_targets::test_names(arguments);
    if !names.is_empty() && !names.into_iter().any(is_match) {
        return false;
    }

    let skipped: Vec<&str> = arguments
        .windows(2)
        .filter(|words| words[0] == "--skip")
        .map(|words| words[1].as_str())
        .collect();
    !tests.iter().all(|test| skipped.iter().any(|skipped| test.contains(skipped)))
}

#[cfg(test)]
mod tests {
    use super::{PROGRAM, TESTS, are_needed};

    #[test]
    fn kernels_are_fetched_where_their_tests_run() {
        let needed = |words: &str| {
            let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
            are_needed(&words, PROGRAM, &TESTS)
        };
        for words in [
            "",
            "kernels::",
            "kernels::verifier::linux_6_1",
            "-p kube-vip-tests",
            "--test kernels",
            "kernels -- --nocapture",
            "-- --skip kernels::host",
        ] {
            assert!(needed(words), "{words}");
        }
        for words in
            ["arp", "-p kube-vip", "--test suites", "lifecycle::restarts::", "-- --skip kernels::"]
        {
            assert!(!needed(words), "{words}");
        }
    }
}
