//! One running client: connects its state machine to frames and to its record.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_dhcp::{
    Client, Datagram, Error, Identity, Lease, Options, Reply, Server, Transmit, link_local,
    transaction_id,
};
use socket2::{Domain, Socket, Type};
use tracing::{info, warn};

use super::Inputs;
use super::record::Record;
use super::socket::{Frame, RawReply};
use crate::config::{Config, DhcpClient};
use crate::linux::frames;
use crate::plan::Attachment;
use crate::view::Mac;

/// How long an address without a record stays in use if no server answers. Go kube-vip assumes the same lease time.
const UNCONFIRMED_LEASE_TIME: Duration = Duration::from_hours(1);
const TTL: u8 = 64;

/// An interface and an IP version. The clients that share both reach the same servers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkId {
    interface: u32,
    ipv6: bool,
}

pub(super) struct Session {
    pub(super) settings: Arc<DhcpClient>,
    pub(super) attachment: Attachment,
    pub(super) client: Client,
    /// When it last sent a frame.
    pub(super) sent_at: Option<Duration>,
    iaid: u32,
    /// The IAIDs that Go kube-vip may have leased an inherited IPv6 address under, to be tried from the end.
    other_iaids: Vec<u32>,
    /// The serial of the record that this session has resumed or written.
    pub(super) serial: u32,
    /// The lease as of the last [`take_lease_change`](Self::take_lease_change).
    last_recorded_lease: Option<Lease>,
    error: Option<Error>,
    /// The event reasons that have been reported since the last lease.
    reported_reasons: BTreeSet<&'static str>,
    /// Holds the multicast memberships of an IPv6 client.
    multicast_socket: Option<Socket>,
}

impl Session {
    /// Starts a DHCP client with these `settings`, on the interface and MAC address in `attachment`. It resumes the
    /// lease in its `record`, or else tries to keep the address that it already has, if any. `may_be_outdated` says
    /// that the record may lack a recent renewal.
    pub(super) fn new(
        settings: &Arc<DhcpClient>,
        attachment: Attachment,
        record: Option<&Record>,
        may_be_outdated: bool,
        inputs: &Inputs,
        now: Duration,
    ) -> Self {
        let lease = match record {
            Some(record) => Some(record.resume(may_be_outdated, now)),
            None => settings
                .address
                .map(|address| Lease::unconfirmed(address, now + UNCONFIRMED_LEASE_TIME)),
        };

        // A DHCPv6 server finds a lease by an ID that the client chose, the IAID. If the client has an address but no
        // record, that ID is unknown, so several candidates are tried.
        let iaid = record.map_or(settings.identity.iaid, |record| record.iaid);
        let is_iaid_unknown =
            record.is_none() && settings.address.is_some_and(|address| address.is_ipv6());
        let other_iaids = if is_iaid_unknown { candidate_iaids(iaid, inputs) } else { Vec::new() };

        let options = Options {
            // The address to ask the server for.
            hint: settings.hint,
            attempts: settings.attempts,
            // Whether to check that no other host uses an offered address.
            probes: inputs.config.conflict_detection,
            seed: fastrand::u64(..),
        };
        let mut session = Self {
            settings: Arc::clone(settings),
            attachment,
            iaid,
            other_iaids,
            // The protocol's state machine.
            client: Client::new(options, lease.clone(), now),
            // The record's version number, which grows with each write.
            serial: record.map_or(0, |record| record.serial),
            last_recorded_lease: lease,
            sent_at: None,
            error: None,
            reported_reasons: BTreeSet::new(),
            multicast_socket: None,
        };
        session.join_multicast_groups();
        session
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        self.client.lease().map(|lease| lease.address)
    }

    pub(super) fn link(&self) -> LinkId {
        LinkId { interface: self.attachment.interface, ipv6: self.settings.identity.ipv6 }
    }

    /// Whether its last renewal was refused or ignored.
    pub(super) fn is_failing(&self) -> bool {
        self.client.is_unconfirmed() || matches!(self.error, Some(Error::Revoked(_)))
    }

    /// The client's last error, or else why its lease could not be renewed. Returns `None` if all is well.
    pub(super) fn describe_error(&self) -> Option<String> {
        if let Some(error) = &self.error {
            return Some(error.to_string());
        }
        let cause = self.client.renewal_failure()?;
        Some(format!("{cause}; the address is used until its lease expires"))
    }

    fn identity(&self) -> Identity {
        Identity { iaid: self.iaid, ..self.settings.identity.clone() }
    }

    /// Builds the Ethernet frame for what the client wants to send: a DHCP message, or a probe that checks whether an
    /// address is in use.
    pub(super) fn encode(&self, transmit: &Transmit) -> Option<Vec<u8>> {
        let request = match transmit {
            Transmit::Probe(address) => return Some(frames::probe(self.attachment.mac, *address)),
            Transmit::Message(request) => request,
        };
        let Datagram { next_hop, source, destination, payload } =
            request.encode(&self.identity())?;

        let datagram = frames::udp(source, destination, &payload);
        let packet = frames::ip(source.ip(), destination.ip(), frames::UDP, TTL, &datagram);
        Some(frames::ethernet(self.attachment.mac, Mac(next_hop), source.is_ipv4(), &packet))
    }

    /// Handles a frame: another host's claim to an address, or a reply to the current transaction. Returns whether the
    /// client may have changed state.
    pub(super) fn receive(&mut self, frame: &Frame<'_>, config: &Config, now: Duration) -> bool {
        if let Some((address, mac)) = frame.claim
            && mac != self.attachment.mac
        {
            return self.client.conflict(address, now);
        }

        let Some(RawReply { payload, sender: Mac(sender), ipv6 }) = frame.reply else {
            return false;
        };
        let Some(transaction) = self.client.transaction() else { return false };
        let is_for_this_client = ipv6 == self.settings.identity.ipv6
            && transaction_id(payload, ipv6) == Some(transaction);
        if !is_for_this_client {
            return false;
        }

        match Reply::decode(payload, sender, &self.identity()) {
            Ok(Some(reply)) => self.handle_reply(reply, config, now),
            Ok(None) => return false,
            Err(error) => self.client.set_error(error),
        }
        true
    }

    /// Passes a DHCP server's reply to the client, and declines a granted address that is already in use in the
    /// cluster.
    ///
    /// One kind of reply is not passed on. While the client is guessing the ID (IAID) of the DHCPv6 lease of its
    /// current address, an offer of another address shows that the guess was wrong, so it asks again with the next ID.
    fn handle_reply(&mut self, reply: Reply, config: &Config, now: Duration) {
        if let Reply::Offer(offer) = &reply
            && Some(offer.address) != self.address()
            && self.client.is_selecting()
            && let Some(iaid) = self.other_iaids.pop()
        {
            self.iaid = iaid;
            self.client.search(now);
            return;
        }

        let conflicting_address = match &reply {
            Reply::Ack(offer) if self.is_used_in_cluster(offer.address, config) => {
                Some(offer.address)
            }
            _ => None,
        };
        self.client.receive(reply, now);
        if let Some(address) = conflicting_address {
            self.client.conflict(address, now);
        }
    }

    /// Whether an offered address already belongs to a host of the cluster, or is another client's or Service's VIP.
    ///
    /// An ARP probe would miss both: this host does not answer its own probes, and a VIP may have no owner at the
    /// moment.
    fn is_used_in_cluster(&self, address: IpAddr, config: &Config) -> bool {
        let is_host_address = config.peers().any(|peer| peer.addresses.contains(&address));
        let is_own_address = self.settings.address == Some(address);
        is_host_address || (config.vips.contains(&address) && !is_own_address)
    }

    /// Whether this session must answer an ARP or neighbour query for `address`, so that the DHCP server can deliver
    /// its reply. That is so while it awaits a reply at that address, unless the address is a VIP.
    pub(super) fn answers_for(&self, address: IpAddr, config: &Config) -> bool {
        let identity = &self.settings.identity;
        let reply_address =
            if identity.ipv6 { Some(link_local(identity.mac).into()) } else { self.address() };
        let awaits_reply = self.client.transaction().is_some();
        awaits_reply && reply_address == Some(address) && !config.vips.contains(&address)
    }

    /// Notes a change of the DHCP client's lease since the last call, and returns the record to share with the other
    /// nodes. A confirmed lease is also recorded again if its record is missing.
    ///
    /// Returns `None` if there is nothing to record.
    pub(super) fn take_lease_change(
        &mut self,
        is_record_missing: bool,
        now: Duration,
    ) -> Option<Record> {
        let has_changed = self.client.lease() != self.last_recorded_lease.as_ref();
        let is_confirmed = self.client.lease().is_some_and(|lease| lease.server.is_some());
        let must_restore_record = is_record_missing && is_confirmed;
        if !has_changed && !must_restore_record {
            return None;
        }

        let previous_address = self.last_recorded_lease.as_ref().map(|lease| lease.address);
        let current = self.client.lease().cloned();
        self.last_recorded_lease.clone_from(&current);
        self.serial = self.serial.saturating_add(1);
        // There is no need any more to guess the ID (IAID) under which an inherited IPv6 address was leased.
        self.other_iaids.clear();

        if let Some(lease) = &current
            && let Some(server) = &lease.server
        {
            self.note_confirmed_lease(lease.address, server, previous_address);
            return Some(Record::new(&self.settings, self.iaid, lease, self.serial, now));
        }

        // No server has confirmed a lease. If the client had an address before, record that its lease ends now.
        let ended = Lease::unconfirmed(previous_address?, now);
        Some(Record::new(&self.settings, self.iaid, &ended, self.serial, now))
    }

    /// Forgets the client's errors, because `server` has confirmed its lease. If the leased `address` is new, it is
    /// also logged, and its multicast groups are joined.
    fn note_confirmed_lease(
        &mut self,
        address: IpAddr,
        server: &Server,
        previous_address: Option<IpAddr>,
    ) {
        self.error = None;
        self.reported_reasons.clear();

        if previous_address != Some(address) {
            info!(%address, %server, client = describe(&self.settings), "obtained a DHCP lease");
            self.join_multicast_groups();
        }
    }

    /// Takes the client's latest error and keeps it for the status. Returns the reason and text of a Kubernetes event,
    /// unless that kind of error has been reported since the last lease.
    pub(super) fn take_event(&mut self) -> Option<(&'static str, String)> {
        let error = self.client.take_error()?;
        let had_invalid_reply = matches!(self.error, Some(Error::Malformed(_) | Error::Status(_)));
        let reason = match error {
            // Keep the earlier error: invalid replies caused this timeout.
            Error::Timeout if had_invalid_reply => return None,
            Error::Timeout => "DHCPTimeout",
            Error::GaveUp(_) => "DHCPFailed",
            Error::Expired(_) => "DHCPLeaseExpired",
            Error::Revoked(_) => "DHCPLeaseRevoked",
            Error::InUse(_) => "DHCPAddressInUse",
            Error::Malformed(_) | Error::Status(_) => "DHCPInvalidReply",
        };

        let text = error.to_string();
        self.error = Some(error);
        let is_new = self.reported_reasons.insert(reason);
        is_new.then_some((reason, text))
    }

    /// Makes a DHCPv6 client join the solicited-node multicast groups of its addresses, so that it receives neighbour
    /// solicitations. It joins on the uplink, because its macvlan sends no MLD reports.
    fn join_multicast_groups(&mut self) {
        if !self.settings.identity.ipv6 {
            return;
        }

        let socket = self.open_group_socket();
        if let Err(error) = &socket {
            warn!(%error, "failed to join multicast groups for DHCPv6");
        }
        self.multicast_socket = socket.ok();
    }

    /// Opens a socket whose only purpose is to hold this client's multicast memberships: the solicited-node groups of
    /// its link-local address and of its leased address.
    fn open_group_socket(&self) -> io::Result<Socket> {
        let source = link_local(self.settings.identity.mac);
        let mut groups = BTreeSet::from([frames::solicited_node(source)]);
        if let Some(IpAddr::V6(address)) = self.address() {
            groups.insert(frames::solicited_node(address));
        }

        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        for group in &groups {
            socket.join_multicast_v6(group, self.attachment.interface)?;
        }
        Ok(socket)
    }
}

/// Guesses the ID (IAID) under which a DHCPv6 server has leased an address that this agent has no lease record for. Go
/// kube-vip may have obtained it, on any node. The candidates are this client's `own` ID, 0, and the last four bytes of
/// each node's MAC address.
fn candidate_iaids(own: u32, inputs: &Inputs) -> Vec<u32> {
    let mut iaids = vec![own, 0];
    for Mac([_, _, tail @ ..]) in &inputs.plan.node_macs {
        iaids.push(u32::from_be_bytes(*tail));
    }
    iaids
}

/// The client's name in the log.
pub(super) fn describe(client: &DhcpClient) -> String {
    match client.services.first() {
        Some((name, _)) => name.to_string(),
        None => "control plane".to_owned(),
    }
}
