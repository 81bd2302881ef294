//! Reserves the NAT ports. A connection of this host that took one would lose its replies to a client.

use std::path::Path;
use std::{fs, io};

use kube_vip_common::nat::PortRange;
use tracing::{info, warn};

use crate::linux::StateFile;
use crate::linux::local_ports::{Ports, ephemeral_ports, reserved_ports, set_reserved_ports};

const SYSCTL: &str = "net.ipv4.ip_local_reserved_ports";

/// The ports that an instance has added to the sysctl. They stay reserved for as long as its data plane runs.
pub(crate) struct PortReservation {
    file: StateFile,
    has_failed: bool,
}

impl PortReservation {
    pub(crate) fn new(run_dir: &Path, instance: &str) -> Self {
        // The file stays valid whatever the settings are, so it has no scope.
        let scope = "";
        Self { file: StateFile::new(run_dir, instance, "reserved-ports", scope), has_failed: false }
    }

    /// Reserves those of `nat_ports` that the kernel could give to a connection.
    pub(crate) fn ensure(&mut self, nat_ports: PortRange) {
        let result = self.reserve(nat_ports);
        if let Err(error) = &result
            && !self.has_failed
        {
            let PortRange { first, last } = nat_ports;
            warn!(
                %error,
                "failed to reserve the NAT ports, so this host's own connections to backends may \
                 fail; add {first}-{last} to {SYSCTL}"
            );
        }
        self.has_failed = result.is_err();
    }

    /// Adds the NAT source ports that lie in the kernel's ephemeral range to `ip_local_reserved_ports`, so that no
    /// local socket gets one. The ports that were not reserved before are saved to a state file, to be released later.
    fn reserve(&self, nat_ports: PortRange) -> io::Result<()> {
        let Some(ephemeral) = ephemeral_ports() else { return Ok(()) };
        let overlap = PortRange {
            first: nat_ports.first.max(ephemeral.first),
            last: nat_ports.last.min(ephemeral.last),
        };
        if overlap.is_empty() {
            return Ok(());
        }
        let reserved = reserved_ports()?;
        if reserved.covers(overlap) {
            return Ok(());
        }

        // Save first, so that the ports can be released after a crash.
        let earlier = self.read_added_ports();
        let added = Ports::matching(|port| {
            let is_new = overlap.contains(port) && !reserved.contains(port);
            earlier.contains(port) || is_new
        });
        if added != earlier
            && let Err(error) = self.file.write(&added.to_string())
        {
            warn!(%error, "failed to save the reserved NAT ports; they will not be released");
        }

        let extended = Ports::matching(|port| reserved.contains(port) || overlap.contains(port));
        set_reserved_ports(&extended)?;
        info!(sysctl = SYSCTL, ports = %added, "reserved ports for NAT");
        Ok(())
    }

    /// Removes this instance's ports from the sysctl, and deletes the state file that lists them. If the sysctl
    /// cannot be written, the file stays for another attempt.
    ///
    /// Returns what was removed, as in "PORTS from SYSCTL". Returns `None` if there was nothing to release, or after a
    /// failure, which is logged.
    pub(crate) fn release(&self) -> Option<String> {
        let added = self.read_added_ports();
        if added.is_empty() {
            return None;
        }

        let result = reserved_ports().and_then(|reserved| {
            let remaining =
                Ports::matching(|port| reserved.contains(port) && !added.contains(port));
            set_reserved_ports(&remaining)
        });
        if let Err(error) = result.and_then(|()| fs::remove_file(self.file.path())) {
            warn!(sysctl = SYSCTL, ports = %added, %error, "failed to release the NAT ports");
            return None;
        }
        Some(format!("{added} from {SYSCTL}"))
    }

    /// Reads from the state file which ports this instance has added to the sysctl. There are none if it is unreadable.
    fn read_added_ports(&self) -> Ports {
        let (text, _age): (String, _) = self.file.read().unwrap_or_default();
        Ports::parse(&text)
    }
}
