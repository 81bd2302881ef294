//! A recorded DHCP lease, format 1: JSON in the annotation `dhcp.kube-vip.io/KEY`. Unknown fields are ignored.

use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube_vip_dhcp::{Lease, Server};
use serde::{Deserialize, Serialize};

use crate::config::{DhcpBinding, DhcpClient};
use crate::view::Mac;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// Grows with each write, so a former owner's delayed write loses.
    pub(super) serial: u32,
    namespace: String,
    /// Only the first label, which bounds the record's size.
    hostname: String,
    link: String,
    mac: String,
    pub(super) iaid: u32,
    pub(super) address: IpAddr,
    /// The server identifier in Base64, and the next hop's MAC address. Absent once the lease has ended.
    server: Option<(String, String)>,
    /// Unix time of the write.
    time: u64,
    /// Seconds from `time` to T1, T2 and expiry.
    timers: [u32; 3],
}

impl Record {
    /// Records `lease`. Its deadlines are on this host's clock, which reads `now`. They are stored as seconds after the
    /// current Unix time, so that other hosts can read them.
    pub(super) fn new(
        client: &DhcpClient,
        iaid: u32,
        lease: &Lease,
        serial: u32,
        now: Duration,
    ) -> Self {
        let unix_now = UNIX_EPOCH.elapsed().unwrap_or_default();
        // Both Unix times are rounded down before the subtraction, because the record stores whole seconds.
        let timers = [lease.renew_at, lease.rebind_at, lease.expires_at].map(|deadline| {
            let unix_deadline = unix_now + deadline.saturating_sub(now);
            (unix_deadline.as_secs() - unix_now.as_secs()) as u32
        });
        let first_label = client.identity.hostname.chars().take_while(|c| *c != '.').collect();

        Self {
            serial,
            namespace: client.namespace().to_owned(),
            hostname: first_label,
            link: client.macvlan.as_ref().map(|macvlan| macvlan.name.clone()).unwrap_or_default(),
            mac: Mac(client.identity.mac).to_string(),
            iaid,
            address: lease.address,
            server: lease.server.as_ref().map(encode_server),
            time: unix_now.as_secs(),
            timers,
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// The time since the record was written. It is zero on a node whose clock is behind, so that the lease never looks
    /// longer than it was granted.
    pub(super) fn age(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_secs(self.time))
    }

    /// How long ago the lease expired; `None` while it is valid.
    pub(super) fn time_since_expiry(&self) -> Option<Duration> {
        let [_, _, expiry] = self.timers;
        self.age().checked_sub(Duration::from_secs(expiry.into()))
    }

    /// Converts the record back into a lease whose deadlines are on this host's clock, which reads `now`. Deadlines
    /// that have passed become `now`.
    pub(super) fn lease(&self, now: Duration) -> Lease {
        let [renew_at, rebind_at, expires_at] = self.timers.map(|seconds| {
            let remaining = Duration::from_secs(seconds.into()).saturating_sub(self.age());
            now + remaining
        });
        let server = self.server.as_ref().and_then(decode_server);
        Lease { address: self.address, server, renew_at, rebind_at, expires_at }
    }

    /// Whether the recorded expiry time has passed, although the client has not recorded an end of the lease. The
    /// client may then have renewed the lease, but failed to write the new record.
    fn may_have_unrecorded_renewal(&self) -> bool {
        // A client records the end of its lease by omitting the server.
        let has_recorded_end = self.server.is_none();
        let has_expired = self.time_since_expiry().is_some();
        has_expired && !has_recorded_end
    }

    /// The lease with which a new DHCP client continues from this record.
    ///
    /// If the record `may_be_outdated` and has expired, the previous client may have renewed the lease without
    /// recording that. The address then stays in use, unconfirmed, while the new client asks a server.
    pub(super) fn resume(&self, may_be_outdated: bool, now: Duration) -> Lease {
        if may_be_outdated && self.may_have_unrecorded_renewal() {
            // A lease that is always renewed on time has at least this long left.
            let [renew_after, _rebind_after, expires_after] = self.timers;
            let remaining = Duration::from_secs(expires_after.saturating_sub(renew_after).into());
            return Lease::unconfirmed(self.address, now + remaining);
        }
        self.lease(now)
    }

    /// The client's identity and current address, for the configuration.
    ///
    /// An expired lease normally has no address. But if the record `may_be_outdated`, the client may have renewed the
    /// lease since. The address then stays, unless the client itself has recorded that the lease is over.
    pub(super) fn binding(&self, may_be_outdated: bool) -> DhcpBinding {
        let has_expired = self.time_since_expiry().is_some();
        let has_address = !has_expired || (may_be_outdated && self.may_have_unrecorded_renewal());
        let Mac(mac) = Mac::parse(&self.mac).unwrap_or_default();

        DhcpBinding {
            address: has_address.then_some(self.address),
            namespace: self.namespace.clone(),
            mac,
            hostname: self.hostname.clone(),
            link: self.link.clone(),
        }
    }
}

fn encode_server(server: &Server) -> (String, String) {
    (BASE64_STANDARD.encode(&server.id), Mac(server.next_hop).to_string())
}

/// Decodes a recorded DHCP server: its identifier in Base64, and the MAC address of the next hop to it.
fn decode_server((id, next_hop): &(String, String)) -> Option<Server> {
    let id = BASE64_STANDARD.decode(id).ok()?;
    let Mac(next_hop) = Mac::parse(next_hop)?;
    Some(Server { id, next_hop })
}

/// A fuzz target: parses `bytes` as a lease record, and asserts that an expired lease never yields an address.
#[cfg(feature = "testing")]
pub(crate) fn dhcp_record(bytes: &[u8]) {
    if let Some(record) = Record::parse(&String::from_utf8_lossy(bytes)) {
        let has_expired = record.lease(Duration::ZERO).expires_at.is_zero();
        let may_be_outdated = false;
        assert!(!has_expired || record.binding(may_be_outdated).address.is_none());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_at_any_clock_time() {
        let text = r#"{"serial":3,"namespace":"shop","hostname":"web","link":"vip-1","mac":"00:00:6c:01:02:03",
            "iaid":1,"address":"10.0.0.7","server":["CgAAAQ==","02:00:00:00:00:01"],"time":1,"timers":[30,52,60],"new":0}"#;
        let old = Record::parse(text).unwrap();
        assert_eq!(
            (old.binding(false).address, old.binding(false).mac),
            (None, [0, 0, 0x6c, 1, 2, 3])
        );
        let lease = Record { time: u64::MAX, ..old }.lease(Duration::ZERO);
        assert_eq!((lease.renew_at.as_secs(), lease.expires_at.as_secs()), (30, 60));
        assert_eq!(lease.server.unwrap().to_string(), "10.0.0.1");
    }

    #[test]
    fn an_outdated_record_keeps_its_address_unless_the_end_was_recorded() {
        let text = r#"{"serial":3,"namespace":"shop","hostname":"web","link":"vip-1","mac":"00:00:6c:01:02:03",
            "iaid":1,"address":"10.0.0.7","server":["CgAAAQ==","02:00:00:00:00:01"],"time":1,"timers":[20,52,60]}"#;
        let overdue = Record::parse(text).unwrap();
        let now = Duration::from_secs(100);
        assert_eq!(overdue.binding(true).address, Some(overdue.address));
        let unconfirmed = Lease::unconfirmed(overdue.address, Duration::from_secs(140));
        assert_eq!(overdue.resume(true, now), unconfirmed);
        assert_eq!(overdue.resume(false, now).expires_at, now);
        let ended = Record { server: None, timers: [0; 3], ..overdue };
        assert_eq!((ended.binding(true).address, ended.resume(true, now).expires_at), (None, now));
    }
}
