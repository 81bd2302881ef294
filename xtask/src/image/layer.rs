//! Builds the image's file system layer.

use std::fmt::Write as _;
use std::io::Write as _;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::{Compression, GzBuilder};
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

use super::archive::{Entry, tar};

/// A layer in compressed and uncompressed form; the image needs both digests.
pub(super) struct Layer {
    /// The gzip-compressed tar.
    pub(super) stored: Vec<u8>,
    /// The uncompressed tar.
    pub(super) plain: Vec<u8>,
}

/// Packs the agent at `/kube-vip`, as in the Go kube-vip image, and a CA bundle at the standard path.
pub(super) fn pack(agent: &[u8], time: i64) -> Result<Layer> {
    let certificates = certificates();
    let plain = tar(
        &[
            Entry::directory("etc"),
            Entry::directory("etc/ssl"),
            Entry::directory("etc/ssl/certs"),
            Entry::file("etc/ssl/certs/ca-certificates.crt", certificates.as_bytes()),
            Entry::program("kube-vip", agent),
        ],
        time,
    )?;
    // Omit the name and timestamp from the header, for reproducibility.
    let mut gzip = GzBuilder::new().write(Vec::new(), Compression::best());
    gzip.write_all(&plain)?;
    Ok(Layer { stored: gzip.finish()?, plain })
}

/// Mozilla's CA bundle in PEM form, pinned by the lock file for reproducibility.
fn certificates() -> String {
    TLS_SERVER_ROOT_CERTS.iter().fold(String::new(), |mut text, certificate| {
        text.push_str("-----BEGIN CERTIFICATE-----\n");
        let encoded = STANDARD.encode(certificate);
        for line in encoded.as_bytes().chunks(64) {
            let _ = writeln!(text, "{}", String::from_utf8_lossy(line));
        }
        text.push_str("-----END CERTIFICATE-----\n");
        text
    })
}
