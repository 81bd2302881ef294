//! Writes an initramfs as a "newc" cpio archive (Linux Documentation/driver-api/early-userspace/buffer-format.rst).

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

const DIRECTORY: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;

#[derive(Debug, Default)]
pub(super) struct Archive {
    bytes: Vec<u8>,
    there: BTreeSet<PathBuf>,
}

impl Archive {
    /// Adds a directory and its parents.
    pub(super) fn directory(&mut self, path: &Path) {
        if let Some(above) = path.parent().filter(|above| *above != Path::new("/")) {
            self.directory(above);
        }
        self.entry(path, DIRECTORY, &[]);
    }

    /// Adds an executable file.
    pub(super) fn file(&mut self, path: &Path, content: &[u8]) {
        self.above(path);
        self.entry(path, PROGRAM, content);
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.there.clear();
        self.entry(Path::new("TRAILER!!!"), 0, &[]);
        self.bytes
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        self.there.contains(path)
    }

    fn above(&mut self, path: &Path) {
        if let Some(above) = path.parent().filter(|above| *above != Path::new("/")) {
            self.directory(above);
        }
    }

    fn entry(&mut self, path: &Path, mode: u32, content: &[u8]) {
        if path == Path::new("/") || !self.there.insert(path.to_owned()) {
            return;
        }
        let parts = path.components().filter(|part| *part != Component::RootDir);
        let name = parts.collect::<PathBuf>().into_os_string().into_encoded_bytes();
        let number = self.there.len() as u32;
        let links = if mode == DIRECTORY { 2 } else { 1 };
        let (size, length) = (content.len() as u32, name.len() as u32 + 1);
        // Inode, mode, UID, GID, link count, mtime, size, four device numbers, name length and an unused checksum.
        let fields = [number, mode, 0, 0, links, 0, size, 0, 0, 0, 0, length, 0];
        self.bytes.extend(b"070701");
        for field in fields {
            self.bytes.extend(format!("{field:08x}").bytes());
        }
        self.bytes.extend(name);
        self.bytes.push(0);
        self.pad();
        self.bytes.extend(content);
        self.pad();
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_precede_their_files_and_appear_once() {
        let mut archive = Archive::default();
        archive.file(Path::new("/a/b/c"), b"12345");
        archive.file(Path::new("/a/d"), b"");
        assert!(archive.has(Path::new("/a/b")) && !archive.has(Path::new("/d")));
        let bytes = archive.finish();
        let text = String::from_utf8_lossy(&bytes);
        let at = |name: &str| text.find(&format!("{name}\0")).unwrap_or_else(|| panic!("{name}"));
        assert!(at("a") < at("a/b") && at("a/b") < at("a/b/c") && at("a/b/c") < at("a/d"));
        assert_eq!(text.matches("070701").count(), 5);
        assert_eq!(bytes.len() % 4, 0);
    }
}
