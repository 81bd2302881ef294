//! Finds the memory limits, and reduces resident memory after startup.

use std::ffi::c_void;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;

/// The delays between releases of startup pages. The later ones cover busy machines and thousands of Services.
const RELEASE_DELAYS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(15), Duration::from_secs(40)];

/// Allocations above this size use `mmap`, so freeing returns them at once. By default glibc raises the threshold to
/// the largest freed block, such as an API list response.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 64 << 10;

/// The host's memory in bytes. `root` contains /proc.
pub(crate) fn total(root: &Path) -> Option<u64> {
    let text = read_to_string(root.join("proc/meminfo")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// This process's memory limit in bytes, if it is so low that the kernel's verifier may exceed it.
pub(crate) fn tight_limit() -> Option<u64> {
    const AMPLE: u64 = 128 << 20;

    cgroup_limit(Path::new("/")).filter(|limit| *limit < AMPLE)
}

/// The lowest limit of this process's cgroup and its visible ancestors, in bytes. `root` contains /proc and /sys.
pub(crate) fn cgroup_limit(root: &Path) -> Option<u64> {
    cgroups(root).iter().filter_map(Cgroup::limit).min()
}

/// How many more bytes this process can allocate before it or an ancestor cgroup reaches its limit. `root` contains
/// /proc and /sys.
pub(crate) fn cgroup_headroom(root: &Path) -> Option<u64> {
    cgroups(root).iter().filter_map(Cgroup::headroom).min()
}

/// What a version of the memory controller calls its directory and values.
struct Controller {
    mount: &'static str,
    limit_file: &'static str,
    usage_file: &'static str,
    /// How the line about the page cache begins in `memory.stat`.
    cache_prefix: &'static str,
}

const CGROUP_V1: Controller = Controller {
    mount: "sys/fs/cgroup/memory",
    limit_file: "memory.limit_in_bytes",
    usage_file: "memory.usage_in_bytes",
    cache_prefix: "total_cache ",
};

const CGROUP_V2: Controller = Controller {
    mount: "sys/fs/cgroup",
    limit_file: "memory.max",
    usage_file: "memory.current",
    cache_prefix: "file ",
};

struct Cgroup {
    directory: PathBuf,
    controller: &'static Controller,
}

impl Cgroup {
    /// A cgroup v2 without a limit has the word `max`, which yields `None`.
    fn limit(&self) -> Option<u64> {
        self.read(self.controller.limit_file)?.trim().parse().ok()
    }

    /// The unused part of the limit. The page cache counts as unused, because the kernel can reclaim it.
    fn headroom(&self) -> Option<u64> {
        let usage: u64 = self.read(self.controller.usage_file)?.trim().parse().ok()?;

        let statistics = self.read("memory.stat")?;
        let prefix = self.controller.cache_prefix;
        let cache = statistics.lines().find_map(|line| line.strip_prefix(prefix))?.parse().ok()?;

        Some(self.limit()?.saturating_sub(usage.saturating_sub(cache)))
    }

    fn read(&self, file: &str) -> Option<String> {
        read_to_string(self.directory.join(file)).ok()
    }
}

/// This process's cgroups that may limit memory, and their ancestors. `root` contains /proc and /sys.
fn cgroups(root: &Path) -> Vec<Cgroup> {
    let text = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();

    let mut cgroups = Vec::new();
    for line in text.lines() {
        // A line looks like `4:memory:/path`, or like `0::/path` with cgroup v2.
        let Some((_id, rest)) = line.split_once(':') else { continue };
        let (controller, path) = match rest.split_once(":/") {
            Some(("", path)) => (&CGROUP_V2, path),
            Some(("memory", path)) => (&CGROUP_V1, path),
            _ => continue,
        };

        for ancestor in Path::new(path).ancestors() {
            let directory = root.join(controller.mount).join(ancestor);
            cgroups.push(Cgroup { directory, controller });
        }
    }
    cgroups
}

/// Makes all threads share one malloc arena, so that they reuse each other's freed memory. Call this before spawning
/// threads.
pub(crate) fn use_single_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes only integers.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
    }
}

/// Returns freed heap memory to the kernel. Loading the eBPF programs needs several times the steady-state memory.
pub(crate) fn return_freed() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes an integer and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Rebuilds a collection to release spare capacity. A B-tree filled in key order is half empty, whereas a collected
/// one is full.
pub(crate) fn pack<C: Default + IntoIterator + FromIterator<C::Item>>(all: &mut C) {
    *all = std::mem::take(all).into_iter().collect();
}

/// Drops the executable's read-only pages after startup. The few that are needed again fault back in from the page
/// cache.
pub(crate) async fn release_startup_pages() {
    for time in RELEASE_DELAYS {
        sleep(time).await;
        // SAFETY: the callback has the required signature, and ignores its data pointer.
        unsafe { libc::dl_iterate_phdr(Some(drop_read_only_pages), std::ptr::null_mut()) };
    }
}

/// A `dl_iterate_phdr` callback that drops the read-only pages of the first object, the executable, and then stops.
unsafe extern "C" fn drop_read_only_pages(
    object: *mut libc::dl_phdr_info,
    _size: libc::size_t,
    _data: *mut c_void,
) -> libc::c_int {
    // SAFETY: libc passes an object with `dlpi_phnum` headers that is valid during the callback.
    let (load_address, segments) = unsafe {
        let object = &*object;
        let segments = std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into());
        (object.dlpi_addr as usize, segments)
    };

    for segment in segments {
        let is_mapped = segment.p_type == libc::PT_LOAD;
        // Writable segments may differ from the file, so they must stay.
        let is_writable = segment.p_flags & libc::PF_W != 0;
        if !is_mapped || is_writable {
            continue;
        }

        // SAFETY: `sysconf` takes only an integer.
        let page_size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs() as usize;
        let segment_start = load_address + segment.p_vaddr as usize;
        let first_page = segment_start - segment_start % page_size;
        let length = segment_start + segment.p_memsz as usize - first_page;
        // SAFETY: these pages are file-backed and unmodified, so they fault back in unchanged.
        unsafe { libc::madvise(first_page as *mut c_void, length, libc::MADV_DONTNEED) };
    }

    // Any result but zero stops the iteration.
    1
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::TempDir;

    fn root_with(files: &[(&str, &str)]) -> TempDir {
        let root = TempDir::new();
        for (name, content) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        root
    }

    #[test]
    fn headroom_includes_the_page_cache_and_respects_ancestors() {
        let v2 = root_with(&[
            ("proc/self/cgroup", "0::/pod/agent\n"),
            ("sys/fs/cgroup/pod/agent/memory.max", "max\n"),
            ("sys/fs/cgroup/pod/memory.max", "1000\n"),
            ("sys/fs/cgroup/pod/memory.current", "700\n"),
            ("sys/fs/cgroup/pod/memory.stat", "anon 400\nfile_mapped 1\nfile 200\n"),
        ]);
        assert_eq!(cgroup_headroom(v2.path()), Some(500));

        let v1 = root_with(&[
            ("proc/self/cgroup", "4:memory:/agent\n1:cpu:/\n"),
            ("sys/fs/cgroup/memory/agent/memory.limit_in_bytes", "1000\n"),
            ("sys/fs/cgroup/memory/agent/memory.usage_in_bytes", "900\n"),
            ("sys/fs/cgroup/memory/agent/memory.stat", "cache 1\ntotal_cache 50\n"),
        ]);
        assert_eq!(cgroup_headroom(v1.path()), Some(150));
    }
}
