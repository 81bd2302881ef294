//! Helpers of unit tests.

pub(crate) mod namespace;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::view::{Link, Mac};

/// A unique temporary directory, removed on drop.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let pid = std::process::id();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("kube-vip-test-{pid}-{number}"));
        std::fs::create_dir_all(&path).expect("a temporary directory");
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// An interface that is up, with ifindex `number`. Number 0 gives an all-zero MAC address.
pub(crate) fn link(number: u8, addresses: &[&str]) -> Link {
    Link {
        index: number.into(),
        mac: Mac([0, 0, 0, 0, 0, number]),
        mtu: 1500,
        up: true,
        carrier: true,
        addresses: addresses.iter().map(|it| it.parse().expect("an address")).collect(),
        ..Link::default()
    }
}
