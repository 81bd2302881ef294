//! The cgroups of a container, limited and read as the kubelet does.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, process};

use anyhow::{Context as _, Result};

use crate::Launch;

const ROOT: &str = "/sys/fs/cgroup";

/// Removed on drop, so it must outlive its process.
#[derive(Debug)]
pub struct Container {
    directory: PathBuf,
    /// With cgroup v2, the same as `directory`.
    cpu_directory: PathBuf,
    is_v1: bool,
}

impl Container {
    pub fn new() -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let v1 =
            own.lines().find_map(|line| Some(format!("memory{}", line.split_once(":memory:")?.1)));
        let name = format!(
            "kube-vip-container-{}-{}",
            process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let directory = Path::new(ROOT).join(v1.as_deref().unwrap_or_default()).join(name);
        fs::create_dir(&directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        Ok(Self { cpu_directory: directory.clone(), directory, is_v1: v1.is_some() })
    }

    /// Like a Pod's `resources.limits`.
    pub fn with_limits(mebibytes: u64, millicores: u64) -> Result<Self> {
        let mut container = Self::new()?;
        container.limit_memory(mebibytes)?;

        let mut cpu_file = "cpu.max";
        if container.is_v1 {
            let name = container.directory.file_name().context("no name")?;
            container.cpu_directory = Path::new(ROOT).join("cpu").join(name);
            fs::create_dir(&container.cpu_directory)?;
            cpu_file = "cpu.cfs_quota_us";
        }

        // Of the default period of 100 ms.
        let microseconds = (100 * millicores).to_string();
        fs::write(container.cpu_directory.join(cpu_file), microseconds).context(cpu_file)?;
        Ok(container)
    }

    /// Sets the memory limit, also while the process runs, as an in-place resize of a Pod does.
    pub fn limit_memory(&self, mebibytes: u64) -> Result<()> {
        let file = if self.is_v1 { "memory.limit_in_bytes" } else { "memory.max" };
        fs::write(self.directory.join(file), (mebibytes << 20).to_string()).context(file)
    }

    /// Runs the process in these cgroups. It cannot see them, because lab hosts mount their own /sys.
    pub fn enter(&self, launch: Launch) -> Launch {
        self.enter_through(launch, &[])
    }

    /// As [`enter`](Self::enter), and mounts the memory controller as a container runtime does, so that the process can
    /// read its limit.
    pub fn enter_and_mount(&self, launch: Launch) -> Launch {
        let mount = if self.is_v1 {
            "mkdir -p /sys/fs/cgroup/memory && mount -t cgroup -o memory none /sys/fs/cgroup/memory"
        } else {
            "mount -t cgroup2 none /sys/fs/cgroup"
        };
        let script = format!(r#"{mount} && exec "$0" "$@""#);
        self.enter_through(launch, &["unshare", "--cgroup", "--mount", "sh", "-c", &script])
    }

    fn enter_through(&self, launch: Launch, wrapper: &[&str]) -> Launch {
        let [memory, cpu] = [&self.directory, &self.cpu_directory].map(|directory| {
            format!("/proc/{}/root{}/cgroup.procs", process::id(), directory.display())
        });
        let script = r#"echo 0 > "$0" && echo 0 > "$1" && shift && exec "$@""#;
        launch.through(&[&["sh", "-c", script, &memory, &cpu], wrapper].concat())
    }

    /// Usage without inactive file pages, in MiB.
    pub fn working_set(&self) -> Result<f64> {
        let usage = self
            .mebibytes(if self.is_v1 { "memory.usage_in_bytes" } else { "memory.current" }, "")?;
        Ok(usage - self.mebibytes("memory.stat", "inactive_file ")?)
    }

    pub fn peak(&self) -> Result<f64> {
        self.mebibytes(if self.is_v1 { "memory.max_usage_in_bytes" } else { "memory.peak" }, "")
    }

    fn mebibytes(&self, file: &str, key: &str) -> Result<f64> {
        let text = fs::read_to_string(self.directory.join(file))
            .with_context(|| format!("failed to read {file}"))?;
        let bytes = text
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .with_context(|| format!("{file} has no {key}"))?;
        Ok(bytes.parse::<f64>()? / f64::from(1 << 20))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.directory);
        let _ = fs::remove_dir(&self.cpu_directory);
    }
}
