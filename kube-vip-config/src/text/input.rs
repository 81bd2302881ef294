//! Reads configuration files and the hostname.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// The size limit of a configuration file.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// Reads up to one byte more than [`MAX_FILE_BYTES`], so that callers can detect an oversized file.
pub fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The kernel's hostname, or `localhost`.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() { "localhost".into() } else { name.to_owned() }
}
