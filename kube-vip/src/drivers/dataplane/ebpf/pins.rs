//! Manages the pins in `/sys/fs/bpf/kube-vip/<instance>/v<layout>/`, which let maps and links outlive the agent.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use aya::maps::MapData;
use kube_vip_common::LAYOUT_VERSION;
use nix::net::if_::if_indextoname;
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use tracing::warn;

use super::attach::chain;
use super::flow_tables::cache;
use super::sys::{self, MapInfo, map_info};
use super::table_pins::TablePins;
use super::{capture, handshakes, hidden_pins, maps, xdp_chain};

const BPFFS: &str = "/sys/fs/bpf";

/// Marks an interface whose clsact qdisc is ours.
const QDISC_MARKER: &str = "clsact";

/// Marks an interface with clsact filters, which have no link to pin.
const FILTER_MARKER: &str = "egress-clsact";

/// The pin names of XDP links, in order of preference.
pub(crate) const XDP_HOOKS: [&str; 2] = [XDP_NATIVE, XDP_GENERIC];
pub(crate) const XDP_NATIVE: &str = "xdp-native";
pub(crate) const XDP_GENERIC: &str = "xdp-generic";

/// The pin names of TCX links.
pub(crate) const TCX_INGRESS: &str = "ingress/tcx";
pub(crate) const TCX_EGRESS: &str = "egress-tcx";
const INGRESS_DIRECTORY: &str = "ingress";

/// Holds a directory named after the fingerprint of the running programs, with their pins.
const OBJECT: &str = "object";

/// The staging directory of the new data plane during a takeover.
const STAGING: &str = "next";

/// The directory of a takeover that was interrupted after it began to handle traffic.
const INTERRUPTED: &str = "last";

/// A marker in `next` or `last`: its programs are handling traffic.
const LIVE_MARKER: &str = "live";

/// The pins of one instance.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    /// Has a subdirectory for each map layout version, and for a takeover.
    instance_directory: PathBuf,
    /// The subdirectory that holds the pins of one data plane.
    map_directory: PathBuf,
}

impl fmt::Display for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.instance_directory.display().fmt(f)
    }
}

impl Pins {
    /// The instance's pins for the current layout version; `None` if bpffs is not mounted.
    pub(crate) fn of(instance: &str) -> Option<Self> {
        if !Self::is_bpffs_mounted() {
            return None;
        }
        let instance_directory = Self::all().join(instance);
        let map_directory = instance_directory.join(format!("v{LAYOUT_VERSION}"));
        Some(Self { instance_directory, map_directory })
    }

    /// Whether bpffs is mounted.
    pub(crate) fn is_bpffs_mounted() -> bool {
        statfs(BPFFS).is_ok_and(|fs| fs.filesystem_type() == BPF_FS_MAGIC)
    }

    /// The device number of bpffs, which identifies the mount.
    pub(crate) fn device() -> Option<u64> {
        let metadata = std::fs::metadata(BPFFS).ok()?;
        Self::is_bpffs_mounted().then(|| metadata.dev())
    }

    /// Whether any instance has pinned an XDP link of that interface.
    pub(crate) fn has_xdp_link(ifindex: u32) -> bool {
        Self::map_dirs().any(|directory| {
            XDP_HOOKS.iter().any(|hook| entry_numbers(&directory, hook).contains(&ifindex))
        })
    }

    /// The ids of the programs that the pinned links of all instances attach at a hook of an interface.
    pub(crate) fn attached_programs(hook: &str, ifindex: u32) -> Vec<u32> {
        let links = Self::map_dirs().map(|directory| directory.join(format!("{hook}-{ifindex}")));
        links.filter_map(|link| link_field(&link, "prog_id:")).collect()
    }

    /// The names of the instances that have pins; empty if bpffs is not mounted.
    pub(crate) fn instances() -> io::Result<BTreeSet<String>> {
        let entries = match std::fs::read_dir(Self::all()) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            Err(error) => return Err(error),
        };

        let mut names = BTreeSet::new();
        for entry in entries {
            if let Ok(name) = entry?.file_name().into_string() {
                names.insert(name);
            }
        }
        Ok(names)
    }

    /// The parent directory of all instances.
    pub(crate) fn all() -> PathBuf {
        Path::new(BPFFS).join("kube-vip")
    }

    /// The directories of the instances.
    pub(crate) fn instance_dirs() -> Vec<PathBuf> {
        entries(&Self::all())
    }

    /// The map directories of all instances, of any layout version.
    pub(super) fn map_dirs() -> impl Iterator<Item = PathBuf> {
        Self::instance_dirs().into_iter().flat_map(|instance| entries(&instance))
    }

    /// Whether the instance has a pin directory, of any layout version.
    pub(crate) fn exists(&self) -> bool {
        self.instance_directory.exists()
    }

    /// The directory maps are pinned in.
    pub(crate) fn maps(&self) -> &PathBuf {
        &self.map_directory
    }

    /// The pin path of an interface's link. It uses the ifindex, because bpffs forbids the dots that names may
    /// contain.
    pub(crate) fn link(&self, hook: &str, ifindex: u32) -> PathBuf {
        self.map_directory.join(format!("{hook}-{ifindex}"))
    }

    /// Whether another process has detached the interface's pinned link. False if none is pinned.
    pub(crate) fn is_detached(&self, hook: &str, ifindex: u32) -> bool {
        is_detached(&self.link(hook, ifindex))
    }

    /// The pin path of a socket program's link to the cgroup with this id.
    pub(crate) fn socket_link(&self, program: &str, cgroup: u64) -> PathBuf {
        self.map_directory.join(format!("{program}-{cgroup}"))
    }

    /// The pin paths of a program's links to cgroups other than `cgroup`.
    pub(crate) fn other_socket_links(&self, program: &str, cgroup: Option<u64>) -> Vec<PathBuf> {
        let mut links = entries(&self.map_directory);
        links.retain(|link| number(link, program).is_some_and(|id: u64| Some(id) != cgroup));
        links
    }

    /// Records that this instance created the interface's clsact qdisc, for cleanup after `kill -9`. The marker is a
    /// directory, because bpffs has no regular files.
    pub(crate) fn record_qdisc(&self, ifindex: u32) {
        let _ = std::fs::create_dir(self.link(QDISC_MARKER, ifindex));
    }

    /// The interfaces whose clsact qdisc is ours.
    pub(crate) fn qdiscs(&self) -> BTreeSet<u32> {
        let versions = entries(&self.instance_directory).into_iter();
        versions.flat_map(|version| entry_numbers(&version, QDISC_MARKER)).collect()
    }

    /// Records that the interface has one of our clsact filters, so that a later agent can remove it. The marker is an
    /// empty directory, because bpffs has no regular files.
    pub(crate) fn record_filter(&self, ifindex: u32) {
        let marker = self.link(FILTER_MARKER, ifindex);
        // The marker may exist already.
        let _ = std::fs::create_dir(marker);
    }

    /// The indices of the interfaces on which this instance has had clsact filters. Each has a marker
    /// `<FILTER_MARKER>-<ifindex>` in one of the instance's pin directories, of which there is one per map layout
    /// version.
    pub(crate) fn interfaces_with_filters(&self) -> BTreeSet<u32> {
        let directories = entries(&self.instance_directory);
        directories.iter().flat_map(|directory| entry_numbers(directory, FILTER_MARKER)).collect()
    }

    /// Records which build's programs run, for [`has_other_object`]. The record is a directory named after their
    /// `fingerprint`, because bpffs has no regular files. It replaces any earlier one. A failure is ignored: a missing
    /// record counts as a match.
    pub(crate) fn record_object(&self, fingerprint: &str) {
        let _ = remove_tree(&self.map_directory.join(OBJECT));
        let _ = std::fs::create_dir_all(object_directory(&self.map_directory, fingerprint));
    }

    /// Unpins, and so detaches, this instance's XDP and TCX links. `kept_ingress` and `kept_egress` hold the indices of
    /// the interfaces that keep their link in that direction.
    pub(crate) fn unpin_links_except(
        &self,
        kept_ingress: &BTreeSet<u32>,
        kept_egress: &BTreeSet<u32>,
    ) {
        // An XDP link may have to pass to another kube-vip instance, whose program is chained behind ours.
        let keeps_xdp = |ifindex| kept_ingress.contains(&ifindex);
        if let Err(error) = xdp_chain::leave_all(&self.map_directory, keeps_xdp) {
            warn!(error = %chain(&error), "failed to detach an XDP program");
        }

        self.unpin_tcx_links_except(TCX_INGRESS, kept_ingress);
        self.unpin_tcx_links_except(TCX_EGRESS, kept_egress);
    }

    /// Unpins the TCX links at `hook` of all interfaces whose index is not in `kept`.
    fn unpin_tcx_links_except(&self, hook: &str, kept: &BTreeSet<u32>) {
        for ifindex in entry_numbers(&self.map_directory, hook) {
            if kept.contains(&ifindex) {
                continue;
            }

            let link = self.link(hook, ifindex);
            if let Err(error) = std::fs::remove_file(&link) {
                warn!(path = %link.display(), %error, "failed to remove a pinned link");
            }
        }
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.map_directory)
    }

    /// Restricts the pin directories to root. By default bpffs is world-writable, so another user could have created
    /// them first.
    pub(crate) fn restrict_to_root(&self) -> io::Result<()> {
        restrict_or_remove(&Self::all())?;
        restrict_or_remove(&self.instance_directory)
    }

    /// Removes the useless pin directories of previous agents, and lists the others. A directory is useless if it has
    /// no maps, or if it belongs to an upgrade that never handled traffic.
    ///
    /// An interrupted upgrade that did handle traffic comes last in the list.
    pub(crate) fn prune_and_list_leftovers(&self) -> io::Result<Vec<Leftover>> {
        let interrupted_upgrade = self.instance_directory.join(INTERRUPTED);

        // An upgrade builds its data plane in a staging directory. Move that to `interrupted_upgrade` if it has handled
        // traffic, and otherwise remove it.
        self.vacate_staging_directory(&interrupted_upgrade)?;

        let mut leftovers = Vec::new();
        for directory in entries(&self.instance_directory) {
            let has_maps = directory.join("VIPS").exists();
            if has_maps {
                leftovers.push(Leftover { directory });
            } else {
                remove_tree(&directory)?;
            }
        }

        // The interrupted upgrade is the newest data plane. It sorts last, because `false` is less than `true`.
        leftovers.sort_by_key(|leftover| leftover.directory == interrupted_upgrade);
        Ok(leftovers)
    }

    /// Clears the staging directory in which an interrupted upgrade was building its data plane. If that data plane
    /// already handled traffic, it is moved to `destination`, and otherwise it is removed.
    fn vacate_staging_directory(&self, destination: &Path) -> io::Result<()> {
        let staging = self.instance_directory.join(STAGING);
        if staging.join(LIVE_MARKER).exists() {
            remove_tree(destination)?;
            std::fs::rename(&staging, destination)
        } else {
            remove_tree(&staging)
        }
    }

    /// Whether `leftover` is the directory of the current layout version.
    pub(crate) fn has_current_version(&self, leftover: &Leftover) -> bool {
        leftover.directory == self.map_directory
    }

    /// Creates the staging directory for a takeover.
    pub(crate) fn create_staging(&self) -> io::Result<Self> {
        let staging = Self {
            instance_directory: self.instance_directory.clone(),
            map_directory: self.instance_directory.join(STAGING),
        };
        staging.create()?;
        Ok(staging)
    }

    /// Deletes all pins in this data plane's map directory, and recreates that directory.
    pub(crate) fn clear_map_directory(&self) -> io::Result<()> {
        remove_tree(&self.map_directory)?;
        self.create()
    }

    /// Marks a staged data plane as handling traffic.
    pub(crate) fn go_live(&self) -> io::Result<()> {
        std::fs::create_dir(self.map_directory.join(LIVE_MARKER))
    }

    /// Completes an upgrade: moves the pinned links from the previous agents' directories (`leftovers`) to the
    /// `staging` directory of the new data plane, and removes those directories. The staging directory then takes the
    /// name of the current layout version.
    ///
    /// # Errors
    ///
    /// A file system operation failed. The next agent can resume from that state.
    pub(crate) fn promote(&self, staging: &Self, leftovers: &[Leftover]) -> io::Result<()> {
        for leftover in leftovers {
            move_links_and_markers(&leftover.directory, &staging.map_directory)?;
            remove_tree(&leftover.directory)?;
        }

        std::fs::rename(&staging.map_directory, &self.map_directory)?;
        // This marker only said that the staged data plane was handling traffic.
        std::fs::remove_dir(self.map_directory.join(LIVE_MARKER))
    }

    /// Whether each pinned map has the type and size that this build needs.
    /// `expected_info` returns those properties, given a map's name and the `max_entries` of the pinned map.
    pub(crate) fn maps_match(&self, expected_info: impl Fn(&str, u32) -> Option<MapInfo>) -> bool {
        // Pins of format 1 may lack these maps, which loading creates.
        let optional_maps = [
            handshakes::NAME,
            handshakes::WITHHELD,
            handshakes::NO_RETRY,
            handshakes::UNROUTED,
            cache::NAME,
            cache::SEEDS,
        ];

        for name in maps::names() {
            let pin = self.map_directory.join(name);
            if optional_maps.contains(&name) && !pin.exists() {
                continue;
            }

            let Some(pinned) = pinned_map_info(&pin) else { return false };
            let Some(expected) = expected_info(name, pinned.max_entries) else { return false };
            if pinned.shape() != expected.shape() {
                return false;
            }
        }
        true
    }

    /// Removes the instance's pins of all layout versions, which detaches its programs.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.leave_xdp_chains();

        // Listing a directory needs a free file descriptor. If that fails, remove the pins whose names are known, and
        // report the error only if something remains.
        let result =
            remove_tree(&self.instance_directory).or_else(|error| self.remove_known_pins(error));

        // A file in the run directory records in which bpffs mount the instance has pins.
        if let Some(instance) = self.instance_directory.file_name().and_then(|name| name.to_str()) {
            hidden_pins::remove_record(instance);
        }
        // All instances share the parent directory, so this succeeds only for the last one.
        if let Some(parent) = self.instance_directory.parent() {
            let _ = std::fs::remove_dir(parent);
        }
        result
    }

    /// Takes this instance's XDP programs, of all layout versions, off every interface. The programs of other instances
    /// that are chained behind them keep running.
    fn leave_xdp_chains(&self) {
        let stays_on_interface = |_ifindex: u32| false;
        for map_directory in entries(&self.instance_directory) {
            if let Err(error) = xdp_chain::leave_all(&map_directory, stays_on_interface) {
                warn!(path = %map_directory.display(), error = %chain(&error), "failed to leave an XDP chain");
            }
        }
    }

    /// Removes the pins by their known names, which needs no file descriptor. This is the fallback after listing the
    /// directory has failed with `listing_error`. Returns that error if the instance's directory still remains.
    fn remove_known_pins(&self, listing_error: io::Error) -> io::Result<()> {
        for name in maps::names().chain([capture::PIN]) {
            let _ = std::fs::remove_file(self.map_directory.join(name));
        }
        let _ = std::fs::remove_dir(&self.map_directory);

        match std::fs::remove_dir(&self.instance_directory) {
            Err(_) if self.instance_directory.exists() => Err(listing_error),
            _ => Ok(()),
        }
    }
}

/// Whether programs and maps can outlive the agent.
pub(crate) fn can_pin() -> bool {
    Pins::is_bpffs_mounted()
}

/// A previous agent's pin directory, of any layout version.
#[derive(Clone, Debug)]
pub(crate) struct Leftover {
    directory: PathBuf,
}

impl Leftover {
    pub(crate) fn path(&self) -> &PathBuf {
        &self.directory
    }

    /// The pin path of a map, which may not exist.
    pub(crate) fn map(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub(crate) fn tables(&self) -> TablePins {
        TablePins::at(&self.directory)
    }

    /// The pinned links at a hook, each with its ifindex or cgroup id.
    pub(crate) fn links(&self, hook: &str) -> Vec<(u64, PathBuf)> {
        let link = |number: u64| (number, self.directory.join(format!("{hook}-{number}")));
        entry_numbers(&self.directory, hook).into_iter().map(link).collect()
    }

    /// The indices of the interfaces on which the previous agent had clsact filters. Each has a marker
    /// `<FILTER_MARKER>-<ifindex>` in that agent's pin directory.
    pub(crate) fn interfaces_with_filters(&self) -> Vec<u32> {
        entry_numbers(self.path(), FILTER_MARKER)
    }
}

/// Moves the pinned links, and the markers for clsact qdiscs and filters, from one pin directory to another. The maps
/// stay behind.
fn move_links_and_markers(from: &Path, to: &Path) -> io::Result<()> {
    for path in entries(from) {
        let name = path.file_name().unwrap_or_default();
        // Unlike map names, the names of links and markers contain a dash. TCX ingress links have a subdirectory.
        let is_link_or_marker = name.as_encoded_bytes().contains(&b'-');
        if is_link_or_marker || name == INGRESS_DIRECTORY {
            std::fs::rename(&path, to.join(name))?;
        }
    }
    Ok(())
}

/// Whether a pinned XDP or TCX link has been detached. False if the pin does not exist.
pub(crate) fn is_detached(link: &Path) -> bool {
    // The fdinfo of a link that has no interface shows the ifindex 0 (`bpf_xdp_link_show_fdinfo` and `tcx_link_fdinfo`
    // in Linux).
    link_field(link, "ifindex:") == Some(0)
}

fn pinned_map_info(pin: &Path) -> Option<MapInfo> {
    let map = MapData::from_pin(pin).ok()?;
    map_info(map.fd().as_fd(), "a pinned map").ok()
}

/// A number from the fdinfo of a pinned link.
fn link_field(link: &Path, field: &str) -> Option<u32> {
    let link = sys::open_pinned(link).ok()?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", link.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix(field)?.trim().parse().ok())
}

/// The directory for the programs with this fingerprint, beside the maps in `maps`.
pub(super) fn object_directory(maps: &Path, fingerprint: &str) -> PathBuf {
    maps.join(OBJECT).join(fingerprint)
}

/// The [`object_directory`] of each build that has one.
pub(super) fn object_directories(maps: &Path) -> Vec<PathBuf> {
    entries(&maps.join(OBJECT))
}

/// Whether the data plane that is pinned in `directory` runs the programs of another build than the one with this
/// fingerprint. False if it has recorded no fingerprint.
pub(crate) fn has_other_object(directory: &Path, fingerprint: &str) -> bool {
    // An agent records its programs' fingerprint as the name of a subdirectory.
    object_directories(directory).iter().any(|path| !path.ends_with(fingerprint))
}

/// The name of an interface, unless it is gone.
pub(crate) fn interface_name(ifindex: u32) -> Option<String> {
    if_indextoname(ifindex).ok()?.into_string().ok().filter(|name| !name.is_empty())
}

/// The paths in a directory; empty if it cannot be read.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().filter_map(Result::ok);
    entries.map(|entry| entry.path()).collect()
}

/// The numbers of the entries named `<name>-<number>` in a directory. `name` may begin with a subdirectory.
pub(crate) fn entry_numbers<N: std::str::FromStr>(directory: &Path, name: &str) -> Vec<N> {
    let (subdirectory, name) = name.rsplit_once('/').unwrap_or(("", name));
    entries(&directory.join(subdirectory)).iter().filter_map(|path| number(path, name)).collect()
}

/// The number of a file named `<name>-<number>`.
fn number<N: std::str::FromStr>(path: &Path, name: &str) -> Option<N> {
    let file_name = path.file_name()?.to_str()?;
    file_name.strip_prefix(name)?.strip_prefix('-')?.parse().ok()
}

/// Restricts a directory to root, if it exists. If another user owns it, or it is no directory, removes it instead,
/// with any contents.
fn restrict_or_remove(directory: &Path) -> io::Result<()> {
    const GROUP_OR_OTHER_ACCESS: u32 = 0o077;
    const GROUP_OR_OTHER_WRITE: u32 = 0o022;

    let metadata = match std::fs::symlink_metadata(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };

    let is_trusted = metadata.uid() == 0 && metadata.is_dir();
    if !is_trusted {
        warn!(path = %directory.display(), uid = metadata.uid(), "removing an untrusted pin directory");
        return if metadata.is_dir() {
            remove_tree(directory)
        } else {
            std::fs::remove_file(directory)
        };
    }

    if metadata.mode() & GROUP_OR_OTHER_ACCESS == 0 {
        return Ok(());
    }
    match std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700)) {
        // The failure is harmless if only root has write access.
        Err(_) if metadata.mode() & GROUP_OR_OTHER_WRITE == 0 => Ok(()),
        result => result,
    }
}

/// Removes a directory with its contents. A missing directory is no error.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::chown;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn directories_are_private_and_foreign_ones_are_removed() {
        let dir = TempDir::new();
        if fs::metadata(dir.path()).unwrap().uid() != 0 {
            return;
        }
        let [own, theirs, link] = ["own", "theirs", "link"].map(|name| dir.path().join(name));
        for path in [&own, &theirs] {
            fs::create_dir_all(path.join("default")).unwrap();
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        chown(&theirs, Some(65534), None).unwrap();
        std::os::unix::fs::symlink(&own, &link).unwrap();
        for path in [&own, &theirs, &link, &dir.path().join("none")] {
            restrict_or_remove(path).unwrap();
        }
        assert_eq!(fs::metadata(&own).unwrap().mode() & 0o777, 0o700);
        assert!(own.join("default").exists() && !theirs.exists() && !link.exists());
    }
}
