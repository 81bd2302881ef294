//! A cache of slow builds, shared by all checkouts on the machine.

use std::collections::hash_map::DefaultHasher;
use std::env;
use std::fs::{self, File};
use std::hash::{Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};

use crate::fingerprint::Fingerprint;
use crate::paths;

/// Age at which unused entries are removed.
const MAX_AGE: Duration = Duration::from_hours(30 * 24);

/// Returns the cached directory for `inputs`, calling `make` to fill it on a miss.
pub(crate) fn once(
    name: &str,
    inputs: &Fingerprint,
    make: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    inputs.to_text().hash(&mut hasher);
    let cache = cache()?;
    let kept = cache.join(format!("{name}-{:016x}", hasher.finish()));
    // Serialise concurrent builds; the second reuses the first one's result. A hit waits for none.
    let lock = File::create(cache.join("lock"))?;
    if !kept.is_dir() {
        lock.lock().with_context(|| format!("failed to lock {}", cache.display()))?;
    }
    if kept.is_dir() {
        File::open(&kept)?.set_modified(SystemTime::now())?;
        return Ok(kept);
    }
    clear(&cache)?;
    let made = cache.join("new");
    let _ = fs::remove_dir_all(&made);
    fs::create_dir_all(&made)?;
    make(&made)?;
    fs::rename(&made, &kept).with_context(|| format!("failed to create {}", kept.display()))?;
    Ok(kept)
}

/// Creates and returns the cache directory.
pub(crate) fn cache() -> Result<PathBuf> {
    let named = env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = || env::home_dir().map(|home| home.join(".cache"));
    let directory = named.or_else(home).unwrap_or_else(paths::target).join("kube-vip");
    fs::create_dir_all(&directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    Ok(directory)
}

/// Removes expired entries.
fn clear(cache: &Path) -> Result<()> {
    for entry in cache.read_dir()? {
        let entry = entry?;
        let ours = entry.file_type()?.is_dir();
        let old = entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > MAX_AGE);
        if ours && old {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}
