//! The two inputs that are read from the host: a file, and the host's name.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// A configuration file larger than this is refused before it is read.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// The file's content, or the first bytes of one that is too large.
pub fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// This host's name, as the kernel has it.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() { "localhost".into() } else { name.to_owned() }
}
