//! A node's cgroups, which its container runtime sees as the root.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use lab::Host;

/// The controllers that the kubelet needs.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];

/// Waits for EOF on standard input, then removes the given cgroups once they are empty.
const SWEEPER: &str = r#"
while read -r _; do :; done
n=0
while [ $n -lt 300 ]; do
    left=0
    for group; do
        find "$group" -depth -type d -exec rmdir {} + 2>/dev/null
        [ ! -d "$group" ] || left=1
    done
    [ $left = 1 ] || exit 0
    sleep 0.1
    n=$((n + 1))
done
exit 1"#;

/// One cgroup in each hierarchy, removed even if this process crashes.
#[derive(Debug)]
pub(super) struct Cgroups {
    unified: PathBuf,
    old: Vec<CgroupV1>,
    sweeper: Child,
}

/// A cgroup v1 group.
#[derive(Debug)]
struct CgroupV1 {
    path: PathBuf,
    /// The mount point below `/sys/fs/cgroup` and its options, such as `cpu=cpu`.
    mount: String,
}

impl Cgroups {
    /// Creates the v2 group next to the host's, so that it is removed with the lab.
    pub(super) fn make(host: &Host) -> Result<Self> {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let (mut root, mut hierarchies) = (None, Vec::new());
        for mount in mounts {
            match mount.get(2) {
                Some(&"cgroup2") => root = root.or(Some(PathBuf::from(mount[1]))),
                Some(&"cgroup") => hierarchies.push((PathBuf::from(mount[1]), mount[3].to_owned())),
                _ => {}
            }
        }
        let root = root.context("no cgroup2 hierarchy is mounted")?;
        let own = fs::read_to_string(format!("/proc/{}/cgroup", host.holder()))?;
        let own = own.lines().find_map(|line| line.strip_prefix("0::/"));
        let own = Path::new(own.context("a host of the lab without a cgroup")?);
        let lab = own.parent().context("a host of the lab has a group in the lab's")?;
        let unified = root.join(lab).join(format!("{}-node", host.name()));
        let name = format!("{}-{}", lab.display(), host.name());
        let old = hierarchies.iter().map(|(root, options)| CgroupV1::make(root, &name, options));
        let old = old.collect::<Result<Vec<_>>>()?;
        if old.is_empty() {
            enable(&root);
            enable(&root.join(lab));
        }
        make(&unified)?;
        if old.is_empty() {
            // As for `cpu.shares` below.
            fs::write(unified.join("cpu.weight"), "400").context("no controller for CPU time")?;
        }
        let sweeper = sweeper(old.iter().map(|old| &old.path).chain([&unified]))?;
        Ok(Self { unified, old, sweeper })
    }

    /// Removes the cgroups synchronously, because a rebooted node reuses their names.
    pub(super) fn remove(mut self) -> Result<()> {
        drop(self.sweeper.stdin.take());
        let ended = self.sweeper.wait()?;
        ensure!(ended.success(), "cgroup {} still has processes", self.unified.display());
        Ok(())
    }

    /// The `cgroup.procs` files for the node's PID 1, at the root of its cgroup namespace.
    pub(super) fn first(&self) -> Vec<PathBuf> {
        self.procs(&self.unified)
    }

    /// The `cgroup.procs` files for later processes.
    pub(super) fn later(&self) -> Vec<PathBuf> {
        self.procs(&self.unified.join("init"))
    }

    /// The v1 hierarchies to mount in the node. Empty on a pure cgroup v2 machine.
    pub(super) fn hierarchies(&self) -> String {
        self.old.iter().map(|old| old.mount.as_str()).collect::<Vec<_>>().join(" ")
    }

    fn procs(&self, unified: &Path) -> Vec<PathBuf> {
        let old = self.old.iter().map(|old| old.path.as_path());
        old.chain([unified]).map(|path| path.join("cgroup.procs")).collect()
    }
}

impl CgroupV1 {
    fn make(root: &Path, name: &str, options: &str) -> Result<Self> {
        let path = root.join(name);
        make(&path)?;
        // A cpuset accepts no process until these are set.
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(value) = fs::read(root.join(file)) {
                fs::write(path.join(file), value)
                    .with_context(|| format!("writing {file} of {}", path.display()))?;
            }
        }
        // By default a group has the weight of one process, but a node runs dozens.
        if root.join("cpu.shares").exists() {
            fs::write(path.join("cpu.shares"), "4096")?;
        }
        const GENERAL: [&str; 5] = ["rw", "relatime", "nosuid", "nodev", "noexec"];
        let own = options.split(',').filter(|option| !GENERAL.contains(option));
        let own = own.collect::<Vec<_>>().join(",");
        let none = if own.starts_with("name=") { "none," } else { "" };
        let place = root.file_name().context("a hierarchy at the root")?.to_string_lossy();
        Ok(Self { path, mount: format!("{place}={none}{own}") })
    }
}

/// Spawns the cleanup shell, whose standard input closes when this process exits.
fn sweeper<'a>(groups: impl Iterator<Item = &'a PathBuf>) -> Result<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SWEEPER, "sweeper of a node's cgroups"]);
    command.args(groups);
    // A separate process group shields it from terminal signals.
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    command.spawn().context("starting a shell")
}

fn make(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("making {}", path.display()))
}

/// Enables the controllers for child groups. The kubelet reports any that are missing.
fn enable(group: &Path) {
    for controller in CONTROLLERS {
        let _ = fs::write(group.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}
