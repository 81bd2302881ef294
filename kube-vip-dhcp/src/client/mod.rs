//! The client's state machine (RFC 2131 §4.4, RFC 8415 §18.2).

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::time::Duration;

use crate::message::Kind;
use crate::{Lease, Offer, Reply, Request, Server};

/// An attempt is this many messages. Their timeouts double, and add up to 30 s.
const PACKETS_PER_ATTEMPT: u32 = 4;
const FIRST_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time between two messages while a lease is being extended.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause once [`Options::attempts`] are used up.
const PAUSE_AFTER_GIVING_UP: Duration = Duration::from_secs(300);

/// While a lease is being extended, one message in this many is a Discover.
const DISCOVER_EVERY: u32 = 3;
const MAX_JITTER_MILLIS: u32 = 250;
const PROBES: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(150);

/// Delay before restarting after a DHCPDECLINE (RFC 2131 §3.1).
const PAUSE_AFTER_DECLINE: Duration = Duration::from_secs(10);

/// How often the pause doubles at most, after repeated declines and after repeated refusals of a request.
const MAX_DECLINE_DOUBLINGS: u32 = 8;
const MAX_REFUSAL_DOUBLINGS: u32 = 6;
/// The pause after the first refusal of a request.
const FIRST_PAUSE_AFTER_REFUSAL: Duration = Duration::from_millis(500);
/// The value of [`Options::attempts`] with which a client never gives up.
const UNLIMITED_ATTEMPTS: u32 = 0;

/// A revoked address must be gone before the server pings it (RFC 2131 §2.2), or another one is offered.
const PAUSE_AFTER_REVOCATION: Duration = Duration::from_secs(1);

/// Why a client has no address, or may lose it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An attempt has failed.
    #[error(
        "no DHCP server has offered an address; check that one serves this link and has free addresses"
    )]
    Timeout,
    /// All attempts have failed.
    #[error("no DHCP lease after {0} attempts (dhcp_backoff_attempts); trying again in 5 minutes")]
    GaveUp(u32),
    /// No server has extended the lease.
    #[error(
        "the DHCP lease of {0} has expired, so the address is withdrawn; check the DHCP server"
    )]
    Expired(IpAddr),
    /// A server has ended the lease.
    #[error("the DHCP server has revoked {0}; requesting a new address")]
    Revoked(IpAddr),
    /// The leased address failed conflict detection.
    #[error("declined {0}, which is already in use; exclude it from the DHCP server's range")]
    InUse(IpAddr),
    /// A reply could not be used.
    #[error("ignored an invalid DHCP reply: {0}; check the DHCP server")]
    Malformed(&'static str),
    /// A DHCPv6 status code.
    #[error("the DHCPv6 server replied with status {0}; check its address range")]
    Status(String),
}

/// How a client obtains a lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The address to ask for.
    pub hint: Option<IpAddr>,
    /// Attempts at a first lease before a long pause; 0 is unlimited. A client that has had an address never pauses.
    pub attempts: u32,
    /// Whether a new address is checked for conflicts.
    pub probes: bool,
    /// The secret that transaction IDs and jitter derive from.
    pub seed: u64,
}

/// A packet for the caller to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transmit {
    /// A DHCP message.
    Message(Request),
    /// An ARP or neighbour probe. Report a reply with [`Client::conflict`].
    Probe(IpAddr),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Selecting,
    Requesting(Offer),
    /// The server has refused a renewal, perhaps only because it has lost its records. RFC 2131 §4.4.5 gives the
    /// address up at once; one request for a new lease first spares clients an outage.
    Reclaiming(Server),
    Probing(Lease),
    Declining(Lease),
    Bound,
    Renewing,
    Rebinding,
}

/// A client for one address.
#[derive(Debug)]
pub struct Client {
    options: Options,
    state: State,
    lease: Option<Lease>,
    error: Option<Error>,
    transaction: u32,
    /// Messages sent in this state, and the times of the first and the next.
    packets_sent: u32,
    first_packet_at: Duration,
    next_packet_at: Duration,
    /// Failed attempts and rejected addresses since the last lease.
    failures: u32,
    /// The lease's server has offered another address in this state.
    server_has_lost_lease: bool,
}

impl Client {
    /// Creates a DHCP client. It resumes `lease`, if there is one, without contacting the server. If there is none, or
    /// no server has confirmed it, the client starts to look for a server.
    pub fn new(options: Options, lease: Option<Lease>, now: Duration) -> Self {
        let mut client = Self {
            options,
            state: State::Selecting,
            lease: None,
            error: None,
            transaction: 0,
            packets_sent: 0,
            first_packet_at: now,
            next_packet_at: now,
            failures: 0,
            server_has_lost_lease: false,
        };

        if let Some(lease) = lease {
            client.bind(lease);
        }
        if client.lease.as_ref().is_none_or(|lease| lease.server.is_none()) {
            client.begin_transaction(State::Selecting, now);
        }
        client
    }

    /// The lease in use as of the last [`expire`](Self::expire).
    pub fn lease(&self) -> Option<&Lease> {
        self.lease.as_ref()
    }

    pub fn state(&self) -> &'static str {
        match self.state {
            State::Selecting | State::Declining(_) => "selecting",
            State::Requesting(_) | State::Reclaiming(_) => "requesting",
            State::Probing(_) => "probing",
            State::Bound => "bound",
            State::Renewing => "renewing",
            State::Rebinding => "rebinding",
        }
    }

    /// The ID of the transaction that awaits a reply.
    pub fn transaction(&self) -> Option<u32> {
        (self.packets_sent > 0).then_some(self.transaction)
    }

    /// Looks for a server with a new transaction, and keeps its lease meanwhile.
    pub fn search(&mut self, now: Duration) {
        self.begin_transaction(State::Selecting, now);
    }

    /// Makes the client renew its lease by the time `at`, if it can renew now. RFC 2131 §4.4.5 allows renewing before
    /// the timer T1.
    pub fn renew_by(&mut self, at: Duration) {
        if self.can_renew() {
            self.next_packet_at = self.next_packet_at.min(at);
        }
    }

    /// Whether [`Self::renew_by`] may bring the next message forward: the client is bound, or its first few renewal
    /// messages have gone unanswered and it now waits longer between them.
    pub fn can_renew(&self) -> bool {
        let is_server_silent = self.is_extending() && self.packets_sent >= PACKETS_PER_ATTEMPT;
        self.state == State::Bound || is_server_silent
    }

    /// Whether the client uses a lease that the server did not extend when it was first asked to.
    pub fn is_unconfirmed(&self) -> bool {
        if self.lease.is_none() {
            return false;
        }
        match self.state {
            State::Bound => false,
            // A second message is sent only if the first has gone unanswered.
            State::Renewing | State::Rebinding => self.packets_sent > 1,
            // The client is acquiring a new address, and only uses the old lease meanwhile.
            _ => true,
        }
    }

    fn is_extending(&self) -> bool {
        matches!(self.state, State::Renewing | State::Rebinding)
    }

    /// Describes why the attempts to extend the lease have failed so far; `None` unless they have.
    pub fn renewal_failure(&self) -> Option<&'static str> {
        if self.server_has_lost_lease {
            return Some(
                "the DHCP server has lost or withdrawn the lease, and offers another address",
            );
        }

        let is_unanswered = match self.state {
            State::Renewing => self.packets_sent >= PACKETS_PER_ATTEMPT,
            State::Rebinding => true,
            _ => false,
        };
        is_unanswered.then_some("the DHCP server does not answer")
    }

    /// Whether the client is looking for a server.
    pub fn is_selecting(&self) -> bool {
        self.state == State::Selecting
    }

    /// Notes a reply that could not be decoded.
    pub fn set_error(&mut self, error: Error) {
        self.error = Some(error);
    }

    /// Returns each error once.
    pub fn take_error(&mut self) -> Option<Error> {
        self.error.take()
    }

    /// When [`expire`](Self::expire) or [`poll`](Self::poll) has work next.
    pub fn due(&self) -> Duration {
        match &self.lease {
            Some(lease) => lease.expires_at.min(self.next_packet_at),
            None => self.next_packet_at,
        }
    }

    /// Drops an expired lease. Unlike [`poll`](Self::poll), this must not be postponed.
    pub fn expire(&mut self, now: Duration) {
        if let Some(lease) = self.lease.take_if(|lease| lease.expires_at <= now) {
            self.error = Some(Error::Expired(lease.address));
            self.begin_transaction(State::Selecting, now);
        }
    }

    /// Advances the client's timers to `now`, and returns the packet that is due, if any. The packet counts as sent. A
    /// rate-limited caller may postpone this call.
    pub fn poll(&mut self, now: Duration) -> Option<Transmit> {
        self.expire(now);
        if self.next_packet_at <= now {
            self.handle_timeout(now);
        }
        // The timeout may have entered a state whose first packet is due later.
        if now < self.next_packet_at {
            return None;
        }

        if self.packets_sent == 0 {
            self.first_packet_at = now;
        }
        let backoff = self.draw_backoff();
        let (packet, timeout) = self.next_packet(backoff, now)?;

        self.packets_sent += 1;
        self.next_packet_at = now + timeout;
        Some(packet)
    }

    /// Picks a retransmission timeout with random jitter. It doubles with each packet, up to a limit.
    fn draw_backoff(&mut self) -> Duration {
        let jitter = Duration::from_millis((self.next_random() % MAX_JITTER_MILLIS).into());
        let doublings = self.packets_sent.min(PACKETS_PER_ATTEMPT);
        FIRST_TIMEOUT * (1 << doublings) + jitter
    }

    /// The packet to send in the current state, and how long to wait after it; `None` while the client is bound.
    /// `backoff` is the usual retransmission timeout.
    fn next_packet(&self, backoff: Duration, now: Duration) -> Option<(Transmit, Duration)> {
        let preferred_address = self.options.hint;
        let (request, timeout) = match self.state.clone() {
            State::Bound => return None,
            State::Probing(lease) => return Some((Transmit::Probe(lease.address), PROBE_INTERVAL)),
            State::Selecting => {
                (self.request(Kind::Discover, preferred_address, None, now), backoff)
            }
            State::Requesting(Offer { address, server, .. }) => {
                (self.request(Kind::Request, Some(address), Some(server), now), backoff)
            }
            // After a refused renewal, the client asks once for a new lease of the address, and waits only briefly.
            State::Reclaiming(server) => {
                (self.request(Kind::Request, preferred_address, Some(server), now), FIRST_TIMEOUT)
            }
            // The pause doubles with each failure. Each decline takes an address out of the server's pool for a long
            // time, so quick retries could exhaust that pool.
            State::Declining(lease) => {
                let request = self.request(Kind::Decline, Some(lease.address), lease.server, now);
                let doublings = self.failures.min(MAX_DECLINE_DOUBLINGS);
                (request, PAUSE_AFTER_DECLINE * (1 << doublings))
            }
            State::Renewing | State::Rebinding => {
                let lease = self.lease.as_ref()?;
                (
                    self.renew_or_rebind_request(lease, now),
                    self.renew_or_rebind_timeout(lease, backoff, now),
                )
            }
        };
        Some((Transmit::Message(request), timeout))
    }

    /// The next message that tries to extend `lease`: a Renew or Rebind, or now and then a Discover.
    fn renew_or_rebind_request(&self, lease: &Lease, now: Duration) -> Request {
        let address = Some(lease.address);

        // Renewing fails with two kinds of servers: one that has forgotten the lease stays silent (RFC 2131 §4.3.2),
        // and some send the reply to the client's hardware address (`chaddr`), which may belong to no interface. After
        // a Discover, such a server can lease the same address again before the old lease ends.
        let is_discover_due = self.packets_sent % DISCOVER_EVERY == DISCOVER_EVERY - 1;
        if is_discover_due {
            self.request(Kind::Discover, address, None, now)
        } else if self.state == State::Renewing {
            self.request(Kind::Renew, address, lease.server.clone(), now)
        } else {
            self.request(Kind::Rebind, address, None, now)
        }
    }

    /// How long to wait for the reply to a Renew or Rebind: half the time until the current state ends (RFC 2131
    /// §4.4.5).
    ///
    /// The RFC's minimum of 60 s is too long for short leases, so the minimum is `FIRST_TIMEOUT`. The maximum is
    /// `backoff`, the usual retransmission timeout, for the first few messages, and `MAX_TIMEOUT` after them.
    fn renew_or_rebind_timeout(&self, lease: &Lease, backoff: Duration, now: Duration) -> Duration {
        let deadline =
            if self.state == State::Renewing { lease.rebind_at } else { lease.expires_at };
        let remaining = deadline.saturating_sub(now);

        // The first few messages are repeated quickly, in case one was merely lost.
        let is_among_first_packets = self.packets_sent < PACKETS_PER_ATTEMPT;
        let max_timeout = if is_among_first_packets { backoff } else { MAX_TIMEOUT };
        let timeout = (remaining / 2).clamp(FIRST_TIMEOUT, max_timeout);

        // The lower bound must not delay the next state.
        timeout.min(remaining)
    }

    /// Handles the expiry of the client's timer: enters the next DHCP state if the current one has run out of time or
    /// of retransmissions.
    fn handle_timeout(&mut self, now: Duration) {
        // Rebinding asks any server, and not only the original one, to extend the lease.
        let must_rebind = self.lease.as_ref().is_some_and(|lease| lease.rebind_at <= now);

        match &self.state {
            State::Bound | State::Renewing if must_rebind => {
                self.begin_transaction(State::Rebinding, now);
            }
            State::Bound => self.begin_transaction(State::Renewing, now),
            // No other host has answered the probes, so the address is free.
            State::Probing(lease) if self.packets_sent == PROBES => self.bind(lease.clone()),
            // The one request for an address whose renewal was refused has got no reply.
            State::Reclaiming(_) if self.packets_sent > 0 => self.drop_lease_and_rediscover(now),
            // A Decline is sent only once.
            State::Declining(_) if self.packets_sent > 0 => self.fail_and_rediscover_at(now),
            State::Selecting | State::Requesting(_) if self.packets_sent == PACKETS_PER_ATTEMPT => {
                self.fail_unanswered_attempt(now);
            }
            _ => {}
        }
    }

    /// Records that no server has answered, and pauses for [`PAUSE_AFTER_GIVING_UP`] once the attempts are used up.
    fn fail_unanswered_attempt(&mut self, now: Duration) {
        self.fail_and_rediscover_at(now);
        self.error = Some(Error::Timeout);

        let is_limited = self.options.attempts > 0;
        if is_limited && self.failures >= self.options.attempts {
            self.error = Some(Error::GaveUp(self.options.attempts));
            self.failures = 0;
            self.next_packet_at = now + PAUSE_AFTER_GIVING_UP;
        }
    }

    /// Handles a reply to the current [`transaction`](Self::transaction).
    pub fn receive(&mut self, reply: Reply, now: Duration) {
        match reply {
            Reply::Offer(offer) => self.receive_offer(offer, now),
            Reply::Ack(offer) => self.receive_ack(offer, now),
            Reply::Nak(server) => self.receive_nak(server, now),
            Reply::NoBinding if self.is_extending() => {
                self.begin_transaction(State::Selecting, now);
            }
            Reply::NoBinding => {}
        }
    }

    /// Handles a server's offer: requests the address, unless the client would rather keep the one that it holds.
    fn receive_offer(&mut self, offer: Offer, now: Duration) {
        let held_address = self.held_address();
        let is_same_address = held_address == Some(offer.address);
        let has_retransmitted = self.packets_sent > 1;

        match self.state {
            // An offer of another address than the held one is accepted only after a retransmission. That gives the
            // server that knows the held address time to answer.
            State::Selecting if has_retransmitted || held_address.is_none() || is_same_address => {
                self.request_offered_address(offer, now);
            }
            State::Renewing | State::Rebinding if is_same_address => {
                self.request_offered_address(offer, now);
            }
            State::Renewing | State::Rebinding => {
                // If the lease's own server offers another address, it no longer knows the lease.
                let server = self.lease.as_ref().and_then(|lease| lease.server.as_ref());
                if server.is_some_and(|server| server.id == offer.server.id) {
                    self.server_has_lost_lease = true;
                }
            }
            _ => {}
        }
    }

    /// Handles a server's acknowledgement (ACK) by binding the lease that it grants. If the address is new, the client
    /// drops its old lease, and first probes for conflicts if the options say so.
    fn receive_ack(&mut self, offer: Offer, now: Duration) {
        if !self.awaits_reply_from(&offer.server) {
            return;
        }

        let lease = Lease::new(offer, self.first_packet_at);
        if self.held_address() == Some(lease.address) {
            self.bind(lease);
            return;
        }

        self.revoke();
        if self.options.probes {
            self.enter_state(State::Probing(lease), now);
        } else {
            self.bind(lease);
        }
    }

    /// Handles a server's refusal (NAK) by looking for a server again, except after a refused IPv4 renewal.
    fn receive_nak(&mut self, server: Server, now: Duration) {
        if !self.awaits_reply_from(&server) {
            return;
        }

        let holds_ipv4_address = self.held_address().is_some_and(|address| address.is_ipv4());
        match &self.state {
            State::Requesting(offer) => self.handle_refused_request(offer.address, now),
            // The server may merely have lost its records. RFC 2131 §4.4.5 gives the address up at once, but one
            // request for a new lease of it can avoid an outage.
            State::Renewing | State::Rebinding if holds_ipv4_address => {
                self.begin_transaction(State::Reclaiming(server), now);
            }
            _ => self.drop_lease_and_rediscover(now),
        }
    }

    /// Handles the server's refusal to lease `refused_address`: drops the lease if it is for that address, and looks
    /// for a server again after a pause that doubles with each failure.
    fn handle_refused_request(&mut self, refused_address: IpAddr, now: Duration) {
        if self.held_address() == Some(refused_address) {
            self.revoke();
        }
        // From here on, ask only for an address that the client still holds.
        self.options.hint = self.held_address();

        let backoff_factor: u32 = 1 << self.failures.min(MAX_REFUSAL_DOUBLINGS);
        let pause = FIRST_PAUSE_AFTER_REFUSAL * backoff_factor;
        self.fail_and_rediscover_at(now + pause);
    }

    /// Whether this server may grant or refuse the current request.
    fn awaits_reply_from(&self, server: &Server) -> bool {
        match &self.state {
            State::Requesting(offer) => offer.server.id == server.id,
            State::Reclaiming(asked) => asked.id == server.id,
            State::Renewing | State::Rebinding => true,
            _ => false,
        }
    }

    fn held_address(&self) -> Option<IpAddr> {
        self.lease.as_ref().map(|lease| lease.address)
    }

    /// Tells the client that another host uses `address`. If it is probing that address, it declines the lease and
    /// returns true.
    pub fn conflict(&mut self, address: IpAddr, now: Duration) -> bool {
        if let State::Probing(lease) = &self.state
            && lease.address == address
        {
            self.begin_transaction(State::Declining(lease.clone()), now);
            self.error = Some(Error::InUse(address));
            self.options.hint = None;
            return true;
        }
        false
    }

    /// Gives up the lease and stops sending. Returns the message that tells the server, if one has granted it.
    pub fn release(&mut self) -> Option<Request> {
        let lease = match &self.state {
            // The server has granted this lease, although the client does not use it yet.
            State::Probing(lease) => lease.clone(),
            _ => self.lease.take()?,
        };
        // Stop sending, by making the next packet never due. This also draws a transaction ID for the Release.
        let never = Duration::MAX;
        self.begin_transaction(State::Selecting, never);

        let server = lease.server?;
        // `request` computes the elapsed time as `sent_at - first_packet_at`. For a first message it must be zero.
        let sent_at = self.first_packet_at;
        Some(self.request(Kind::Release, Some(lease.address), Some(server), sent_at))
    }

    /// Builds a message of the current transaction, with the time that has passed since the state's first packet.
    fn request(
        &self,
        kind: Kind,
        address: Option<IpAddr>,
        server: Option<Server>,
        now: Duration,
    ) -> Request {
        let elapsed = now.saturating_sub(self.first_packet_at);
        Request { kind, transaction: self.transaction, elapsed, address, server }
    }

    /// Starts requesting an offered address. In DHCPv6, the Request begins a new transaction (RFC 8415 §18.2.2).
    fn request_offered_address(&mut self, offer: Offer, now: Duration) {
        if offer.address.is_ipv6() {
            self.transaction = self.next_random();
        }
        self.enter_state(State::Requesting(offer), now);
    }

    /// Makes `lease` the current one, and waits until it is due for renewal. From now on the client asks for this
    /// address again, and never gives up.
    fn bind(&mut self, lease: Lease) {
        self.enter_state(State::Bound, lease.renew_at);
        self.options.hint = Some(lease.address);
        self.options.attempts = UNLIMITED_ATTEMPTS;
        self.lease = Some(lease);
        self.failures = 0;
    }

    /// Drops the current lease, if any, because the server has withdrawn it, and stops asking for its address.
    fn revoke(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.error = Some(Error::Revoked(lease.address));
            self.options.hint = None;
        }
    }

    /// Drops the lease and looks for a server after a pause, still asking for the same address.
    fn drop_lease_and_rediscover(&mut self, now: Duration) {
        // The hint is the address that the client asks servers for. `revoke` clears it.
        let requested_address = self.options.hint;
        self.revoke();
        self.options.hint = requested_address;
        self.begin_transaction(State::Selecting, now + PAUSE_AFTER_REVOCATION);
    }

    /// Counts a failure, and looks for a server again at `at`.
    fn fail_and_rediscover_at(&mut self, at: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.begin_transaction(State::Selecting, at);
    }

    /// Enters a state with a new transaction.
    fn begin_transaction(&mut self, state: State, at: Duration) {
        self.transaction = self.next_random();
        self.enter_state(state, at);
    }

    /// Switches to `state`, whose first packet is due at the time `at`. Resets what is tracked per state: the count of
    /// sent packets, and whether the server has offered another address than the leased one.
    fn enter_state(&mut self, state: State, at: Duration) {
        self.state = state;
        self.packets_sent = 0;
        self.next_packet_at = at;
        self.server_has_lost_lease = false;
    }

    /// Returns the next pseudo-random number. It has 24 bits, the size of a DHCPv6 transaction ID.
    fn next_random(&mut self) -> u32 {
        let mut hasher = DefaultHasher::new();
        self.options.seed.hash(&mut hasher);
        self.options.seed = hasher.finish();
        self.options.seed as u32 >> 8
    }
}

#[cfg(test)]
mod tests;
