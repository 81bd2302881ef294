//! Per-host name resolution through a private `/etc/hosts`.

use std::net::IpAddr;

use anyhow::Result;

use crate::host::Host;

const MOUNT: &str =
    "[ -e /run/hosts ] || { touch /run/hosts; mount --bind /run/hosts /etc/hosts; }";

impl Host {
    /// Replaces the entries of this host's `/etc/hosts`.
    pub fn lead(&self, names: &[(&str, IpAddr)]) -> Result<()> {
        self.shell(MOUNT)?;
        let lines = names.iter().map(|(name, address)| format!("{address} {name}\n"));
        let text = "127.0.0.1 localhost\n".to_owned() + &lines.collect::<String>();
        self.feed(&["sh", "-c", "cat >/run/hosts"], &text)
    }
}
