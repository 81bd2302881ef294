//! Counts the flows in a table, and removes finished ones, which would otherwise make every table grow eventually.

use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use kube_vip_common::clock::Clock;
use kube_vip_common::flow::{BACKEND_DONE, CLIENT_DONE, is_over};
use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, FrontendKey, Protocol};
use kube_vip_common::nat::{self, idle};
use kube_vip_common::settings::Settings;

use super::FlowTable;
use crate::drivers::dataplane::ebpf::records::ip_version::Version;
use crate::drivers::dataplane::ebpf::sys::{self, SysError};

const UDP: u8 = Protocol::Udp as u8;

/// The maps that decide how long a record is needed.
pub(super) struct Census {
    pub(super) clock: OwnedFd,
    pub(super) settings: OwnedFd,
    pub(super) frontends: OwnedFd,
}

impl Census {
    /// Returns the number of open flows.
    pub(super) fn flows<V: Version>(
        &self,
        flows: &FlowTable,
        replies: &FlowTable,
        sweeps: bool,
    ) -> Result<u32, SysError> {
        let settings: Settings =
            sys::lookup(self.settings.as_fd(), "SETTINGS", &0_u32)?.unwrap_or_default();
        let now = self.now()?;
        let age = |endpoint: &V::Endpoint| now.saturating_sub(V::server(endpoint).1);
        let is_idle = |endpoint: &V::Endpoint| age(endpoint) > settings.udp_idle;
        let (mut open, mut finished) = (0, Vec::new());
        flows.read_batches(|keys: &[V::Tuple], values: &[V::Endpoint]| {
            for (key, endpoint) in keys.iter().zip(values) {
                let (is_udp, flags) = (V::parts(key).2 == UDP, V::flags(endpoint));
                if !(is_over(flags) || is_udp && is_idle(endpoint)) {
                    open += 1;
                } else if sweeps
                    && (is_udp || age(endpoint) > retention(flags, CLIENT_DONE | BACKEND_DONE))
                {
                    finished.push((*key, *endpoint));
                }
            }
        })?;
        for (key, endpoint) in finished {
            let (client, vip, protocol) = V::parts(&key);
            let reply = V::tuple(V::server(&endpoint).0, V::client(&endpoint, client), protocol);
            let origin = replies.lookup(&reply)?.filter(|origin| {
                V::server(origin).0 == vip && V::client(origin, V::parts(&reply).1) == client
            });
            let has_replies = protocol == UDP && origin.is_some_and(|origin| !is_idle(&origin));
            if has_replies
                || self.has_affinity(vip, protocol)?
                || flows.lookup(&key)? != Some(endpoint)
            {
                continue;
            }
            flows.remove(&key)?;
            if origin.is_some() {
                replies.remove(&reply)?;
            }
        }
        Ok(open)
    }

    /// Like [`flows`](Self::flows). Idle flows stay, because a replica's timestamp lags behind the owner's.
    pub(super) fn nat<V: Version>(&self, table: &FlowTable, sweeps: bool) -> Result<u32, SysError> {
        let now = self.now()?;
        let (mut open, mut finished) = (0, Vec::new());
        table.read_batches(|keys: &[V::Tuple], values: &[V::Nat]| {
            for (key, value) in keys.iter().zip(values) {
                let to = V::direction(value);
                if !nat::has_ended(to.state) {
                    let is_idle =
                        nat::is_idle(to.seen.min(now), now, to.state, V::parts(key).2 != UDP);
                    open += u32::from(to.flags & nat::REPLY == 0 && !is_idle);
                } else if sweeps
                    && now.saturating_sub(to.seen)
                        > retention(to.state, nat::CLIENT_DONE | nat::BACKEND_DONE)
                {
                    finished.push((*key, *value));
                }
            }
        })?;
        for (key, value) in finished {
            let ((_, destination, protocol), to) = (V::parts(&key), V::direction(&value));
            let vip = if to.flags & nat::REPLY == 0 { destination } else { to.source };
            if !self.has_affinity(vip, protocol)? && table.lookup(&key)? == Some(value) {
                table.remove(&key)?;
            }
        }
        Ok(open)
    }

    /// The programs' time. It stops with the agent, and so do the timestamps of active flows.
    fn now(&self) -> Result<u32, SysError> {
        let clock: Option<Clock> = sys::lookup(self.clock.as_fd(), "CLOCK", &0_u32)?;
        Ok(clock.unwrap_or_default().seconds)
    }

    /// Session affinity learns a client's last visit from its finished flows.
    fn has_affinity(&self, vip: SocketAddr, protocol: u8) -> Result<bool, SysError> {
        let key = FrontendKey {
            address: vip.ip().into(),
            port: vip.port(),
            protocol: protocol.into(),
            pad: 0,
        };
        let frontend: Option<Frontend> = sys::lookup(self.frontends.as_fd(), "FRONTENDS", &key)?;
        Ok(frontend.is_some_and(|it| it.flags & CLIENT_AFFINITY != 0))
    }
}

/// Seconds for which an ended connection is kept. Without both `fins` it was reset, and an RST may be forged.
fn retention(flags: u16, fins: u16) -> u32 {
    if flags & fins == fins { idle::CLOSED } else { idle::ESTABLISHED }
}
