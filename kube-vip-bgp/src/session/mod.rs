//! The BGP session state machine, starting from an established TCP connection (RFC 4271 §8).
//!
//! Memory is bounded whatever the router does: its routes are dropped unread, and messages are made only while nothing
//! waits to be sent, so a slow router gets the latest state and not its history.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::message::{self, Family, Message, Open};
use crate::update::{self, NextHop, NextHops, Path};
use crate::{Attributes, Community, Notification};

/// Minimum time to wait for the router's OPEN.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The session closes if the router reads nothing for this long, since it would keep stale routes (RFC 9687).
const SEND_HOLD: Duration = Duration::from_secs(120);

/// Host routes, by address.
pub type Routes = BTreeMap<IpAddr, Attributes>;

/// Routes to whole networks.
pub type Aggregates = BTreeMap<IpNet, Attributes>;

/// As [`Settings::remote_as`], accepts any AS but this host's. No router may use the number (RFC 7607).
pub const ANY_EXTERNAL_AS: u32 = 0;

/// The parameters of a session; only `attributes` can change while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This host's autonomous system.
    pub local_as: u32,
    /// This host's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The router's autonomous system; `None` accepts any.
    pub remote_as: Option<u32>,
    /// The proposed hold time, truncated to seconds.
    pub hold_time: Duration,
    /// Time between keepalives, capped at a third of the negotiated hold time. Zero selects that cap.
    pub keepalive: Duration,
    /// The connection is over IPv6, so IPv4 routes may have an IPv6 next hop.
    pub over_ipv6: bool,
    /// Asks the router to keep the routes when the connection ends without a NOTIFICATION.
    pub restart: Option<Restart>,
    /// Attributes added to every route to this router.
    pub attributes: Attributes,
    /// Time from establishment to the first route.
    pub hold_down: Duration,
}

/// Graceful restart (RFC 4724).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restart {
    /// How long the router is to keep the routes; whole seconds, up to 4095.
    pub time: Duration,
    /// This is the first session of this process.
    pub restarted: bool,
}

/// The routes to announce.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    pub routes: Arc<Routes>,
    /// The routes are about to be withdrawn, so routers should prefer other paths (RFC 8326).
    pub shutting_down: bool,
}

/// The states of RFC 4271 §8.2.2. A [`Session`] starts in `OpenSent`; the caller handles the earlier states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Between connection attempts.
    #[default]
    Idle,
    /// Connecting to the router.
    Connect,
    /// Waiting for the router to connect.
    Active,
    /// Waiting for the router's OPEN.
    OpenSent,
    /// Waiting for the router's first KEEPALIVE.
    OpenConfirm,
    /// Routes are exchanged.
    Established,
}

/// Why a session has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// The router sent a NOTIFICATION.
    #[error("the router ended the session: {0}")]
    Received(Notification),
    /// This host sent a NOTIFICATION.
    #[error("this host ended the session: {0}")]
    Sent(Notification),
    /// The router's AS differs from the configured one.
    #[error("the router is in AS {found}, not {expected}; correct its entry")]
    OtherAs {
        /// From the router's OPEN.
        found: u32,
        expected: u32,
    },
    /// Nothing has arrived within the hold time.
    #[error("hold timer expired: no message from the router for {} s", .0.as_secs())]
    Silent(Duration),
}

/// The state last advertised to the router.
#[derive(Debug, Default)]
struct Advertised {
    offer: Offer,
    aggregates: Arc<Aggregates>,
    next_hops: NextHops,
    attributes: Attributes,
    /// Families with a pending ROUTE-REFRESH request.
    refresh: Vec<Family>,
}

/// The advertised and the offered routes, while UPDATEs are made for their difference.
struct Comparison<'a> {
    advertised: &'a Advertised,
    offer: &'a Offer,
    old: BTreeMap<IpNet, &'a Attributes>,
    new: BTreeMap<IpNet, &'a Attributes>,
}

/// The state machine. After each call, send [`Self::output`]; call [`Self::tick`] at [`Self::deadline`].
#[derive(Debug)]
pub struct Session {
    settings: Settings,
    state: State,
    end: Option<End>,
    /// The router's OPEN.
    remote: Option<Open>,
    /// Zero disables the hold and keepalive timers.
    hold_time: Duration,
    last_received: Instant,
    last_keepalive: Instant,
    /// When the output was last empty, or became shorter.
    last_progress: Instant,
    /// End of the hold-down period, during which no routes are sent.
    held_until: Option<Instant>,
    input: Vec<u8>,
    output: Vec<u8>,
    /// `None` until the routes are known. An early End-of-RIB would flush routes retained by graceful restart.
    offer: Option<Offer>,
    aggregates: Arc<Aggregates>,
    next_hops: NextHops,
    advertised: Option<Advertised>,
}

impl Session {
    /// Begins a session over a connection that has just been made.
    pub fn new(settings: Settings, next_hops: NextHops, now: Instant) -> Self {
        let mut output = Vec::new();
        let open = Open {
            asn: settings.local_as,
            hold_time: settings.hold_time.as_secs().try_into().unwrap_or(u16::MAX),
            router_id: settings.router_id,
            families: Family::BOTH.into(),
            four_octet_as: true,
            extended_next_hop: settings.over_ipv6,
        };
        open.encode(&mut output, settings.restart);

        Self {
            hold_time: settings.hold_time.max(OPEN_TIMEOUT),
            settings,
            state: State::OpenSent,
            end: None,
            remote: None,
            last_received: now,
            last_keepalive: now,
            last_progress: now,
            held_until: None,
            input: Vec::new(),
            output,
            offer: None,
            aggregates: Arc::default(),
            next_hops,
            advertised: None,
        }
    }

    /// `Idle` once the session has ended.
    pub fn state(&self) -> State {
        self.state
    }

    /// Why the session ended. The output may still hold a NOTIFICATION.
    pub fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// The router's autonomous system, once its OPEN has arrived.
    pub fn remote_as(&self) -> Option<u32> {
        self.remote.as_ref().map(|open| open.asn)
    }

    /// Replaces the announced routes at the next [`Self::tick`].
    pub fn offer(&mut self, offer: Offer) {
        self.offer_with(offer, Arc::default());
    }

    /// Like [`Self::offer`], with shorter prefixes too.
    pub fn offer_with(&mut self, offer: Offer, aggregates: Arc<Aggregates>) {
        self.offer = Some(offer);
        self.aggregates = aggregates;
    }

    /// Uses these next hops from the next [`Self::tick`] on.
    pub fn set_next_hops(&mut self, next_hops: NextHops) {
        self.next_hops = next_hops;
    }

    /// Replaces [`Settings::attributes`] from the next [`Self::tick`] on.
    pub fn set_attributes(&mut self, attributes: &Attributes) {
        self.settings.attributes.clone_from(attributes);
    }

    /// Takes bytes from the router, in pieces of any size.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);

        let mut rest = &input[..];
        while self.end.is_none() {
            match message::decode(rest) {
                Ok(None) => {
                    self.input = rest.to_vec();
                    break;
                }
                Ok(Some((message, length))) => {
                    rest = &rest[length..];
                    self.last_received = now;
                    self.handle_message(message, now);
                }
                Err((notification, data)) => {
                    self.fail(End::Sent(notification), notification, &data);
                }
            }
        }
    }

    /// Runs the timers, and queues the messages that are due.
    pub fn tick(&mut self, now: Instant) {
        if self.end.is_some() {
            return;
        }
        if self.hold_deadline().is_some_and(|deadline| deadline <= now) {
            return self.fail(End::Silent(self.hold_time), Notification::HOLD_TIMER_EXPIRED, &[]);
        }

        // Nothing new is queued until the router has read the earlier messages.
        if !self.output.is_empty() {
            let is_stalled = self.last_progress + SEND_HOLD <= now;
            if is_stalled {
                self.close(Notification::SEND_HOLD_TIMER_EXPIRED);
            }
            return;
        }

        self.last_progress = now;
        if self.keepalive_deadline().is_some_and(|deadline| deadline <= now) {
            self.last_keepalive = now;
            message::keepalive(&mut self.output);
        }

        // No routes are sent during the hold-down period that follows establishment.
        self.held_until = self.held_until.filter(|until| now < *until);
        if self.state == State::Established && self.held_until.is_none() {
            self.update();
        }
    }

    /// Returns when [`Self::tick`] must be called next: at the earliest of the running timers.
    pub fn deadline(&self) -> Option<Instant> {
        // While output is waiting, nothing new is queued, so only the timeout for a stalled send matters.
        let send_deadlines = if self.output.is_empty() {
            [self.keepalive_deadline(), self.held_until]
        } else {
            [Some(self.last_progress + SEND_HOLD), None]
        };
        send_deadlines.into_iter().chain([self.hold_deadline()]).flatten().min()
    }

    /// The bytes that wait to be sent.
    pub fn output(&self) -> &[u8] {
        &self.output
    }

    /// Marks the first `count` bytes of the output as sent.
    pub fn sent(&mut self, count: usize, now: Instant) {
        self.output = self.output.split_off(count.min(self.output.len()));
        self.last_progress = now;
    }

    /// Ends the session with a NOTIFICATION, which makes the router drop our routes.
    pub fn close(&mut self, notification: Notification) {
        if self.end.is_none() {
            self.fail(End::Sent(notification), notification, &[]);
        }
    }

    /// The number of routes that the router has from this session.
    pub fn announced(&self) -> usize {
        if self.end.is_some() {
            return 0;
        }
        let Some(advertised) = &self.advertised else { return 0 };

        let sends_v4 = self.next_hop(&advertised.next_hops, Family::V4).is_some();
        let sends_v6 = self.next_hop(&advertised.next_hops, Family::V6).is_some();
        let all = prefixes(&advertised.offer, &advertised.aggregates);
        all.filter(|(prefix, _)| if prefix.addr().is_ipv4() { sends_v4 } else { sends_v6 }).count()
    }

    /// Returns a message for each address family whose routes should be announced but cannot be, with the reason.
    pub fn obstacles(&self) -> Vec<String> {
        let (Some(remote), Some(offer)) = (&self.remote, &self.offer) else { return Vec::new() };

        let families = [(Family::V4, "IPv4", "mpbgp_ipv4"), (Family::V6, "IPv6", "mpbgp_ipv6")];
        let mut obstacles = Vec::new();
        for (family, name, setting) in families {
            let is_offered = prefixes(offer, &self.aggregates)
                .any(|(prefix, _)| Family::of(&prefix.addr()) == family);
            if !is_offered {
                continue;
            }

            if !remote.families.contains(&family) {
                obstacles
                    .push(format!("the router has not activated {name} unicast for this session"));
            } else if self.next_hop(&self.next_hops, family).is_none() {
                obstacles.push(format!(
                    "this host has no {name} address to be the next hop; add one, or set {setting}"
                ));
            }
        }
        obstacles
    }

    /// Advances the state machine by one message from the router.
    fn handle_message(&mut self, message: Message, now: Instant) {
        match (self.state, message) {
            (_, Message::Notification(notification)) => {
                self.state = State::Idle;
                self.end = Some(End::Received(notification));
                self.output.clear();
            }
            (State::OpenSent, Message::Open(open)) => self.handle_open(open, now),
            (State::OpenConfirm, Message::Keepalive) => {
                self.state = State::Established;
                self.held_until = Some(now + self.settings.hold_down);
            }
            (State::Established, Message::Keepalive | Message::Update) => {}
            (State::Established, Message::RouteRefresh(family)) => {
                if let Some(advertised) = &mut self.advertised
                    && let Some(family) = family
                    && !advertised.refresh.contains(&family)
                {
                    advertised.refresh.push(family);
                }
            }
            // Any other message is unexpected. The subcode names the state (RFC 6608 §3).
            (State::OpenSent, _) => self.close(Notification::unexpected(1)),
            (State::OpenConfirm, _) => self.close(Notification::unexpected(2)),
            (_, _) => self.close(Notification::unexpected(3)),
        }
    }

    /// Validates the router's OPEN, and either confirms it with a KEEPALIVE or ends the session.
    fn handle_open(&mut self, open: Open, now: Instant) {
        let Settings { local_as, router_id, remote_as, hold_time, .. } = self.settings;
        match remote_as {
            Some(ANY_EXTERNAL_AS) if open.asn == local_as => {
                return self.close(Notification::BAD_AS);
            }
            Some(expected) if expected != ANY_EXTERNAL_AS && expected != open.asn => {
                let end = End::OtherAs { found: open.asn, expected };
                return self.fail(end, Notification::BAD_AS, &[]);
            }
            _ => {}
        }

        // AS 0 is reserved (RFC 7607 §2).
        if open.asn == 0 {
            return self.close(Notification::BAD_AS);
        }
        // A router ID is not zero, and is unique within its AS (RFC 6286 §2.2).
        let has_our_id = open.asn == local_as && open.router_id == router_id;
        if open.router_id.is_unspecified() || has_our_id {
            return self.close(Notification::BAD_IDENTIFIER);
        }
        // A hold time is zero or at least three seconds (RFC 4271 §4.2).
        if matches!(open.hold_time, 1 | 2) {
            return self.close(Notification::BAD_HOLD_TIME);
        }

        self.hold_time = hold_time.min(Duration::from_secs(open.hold_time.into()));
        self.state = State::OpenConfirm;
        self.remote = Some(open);
        self.last_keepalive = now;
        message::keepalive(&mut self.output);
    }

    /// Ends the session for the reason `end`, and queues a NOTIFICATION with `data` for the router.
    fn fail(&mut self, end: End, notification: Notification, data: &[u8]) {
        message::notification(&mut self.output, notification, data);
        self.state = State::Idle;
        self.end = Some(end);
    }

    fn hold_deadline(&self) -> Option<Instant> {
        (!self.hold_time.is_zero()).then(|| self.last_received + self.hold_time)
    }

    /// Returns when the next KEEPALIVE is due; the interval is at most a third of the hold time. Returns `None` before
    /// the router's OPEN, and if the hold time is zero.
    fn keepalive_deadline(&self) -> Option<Instant> {
        let configured = self.settings.keepalive;
        let longest = self.hold_time / 3;
        let interval = if configured.is_zero() { longest } else { configured.min(longest) };
        (self.remote.is_some() && !interval.is_zero()).then(|| self.last_keepalive + interval)
    }

    /// `None` if routes of `family` cannot be sent.
    fn next_hop(&self, next_hops: &NextHops, family: Family) -> Option<NextHop> {
        let remote = self.remote.as_ref().filter(|open| open.families.contains(&family))?;
        next_hops.of(family, remote.extended_next_hop && self.settings.over_ipv6)
    }

    /// Queues UPDATEs for the difference between the advertised and the offered routes.
    fn update(&mut self) {
        let (Some(offer), Some(remote)) = (&self.offer, &self.remote) else { return };
        if self.is_advertised(offer) {
            return;
        }

        let is_first = self.advertised.is_none();
        let advertised = self.advertised.take().unwrap_or_default();
        let comparison = Comparison {
            advertised: &advertised,
            offer,
            old: prefixes(&advertised.offer, &advertised.aggregates).collect(),
            new: prefixes(offer, &self.aggregates).collect(),
        };

        let mut out = Vec::new();
        for family in Family::BOTH.into_iter().filter(|family| remote.families.contains(family)) {
            self.announce_changed(&mut out, family, remote, &comparison);
            self.withdraw_removed(&mut out, family, &comparison);
            if is_first {
                update::end_of_rib(&mut out, family);
            }
        }

        self.advertised = Some(Advertised {
            offer: offer.clone(),
            aggregates: Arc::clone(&self.aggregates),
            next_hops: self.next_hops,
            attributes: self.settings.attributes.clone(),
            refresh: Vec::new(),
        });
        self.output.append(&mut out);
    }

    /// Whether the router already has `offer` with the current settings, and has asked for no refresh.
    fn is_advertised(&self, offer: &Offer) -> bool {
        let Some(advertised) = &self.advertised else { return false };
        advertised.offer == *offer
            && advertised.aggregates == self.aggregates
            && advertised.next_hops == self.next_hops
            && advertised.attributes == self.settings.attributes
            && advertised.refresh.is_empty()
    }

    /// Appends UPDATEs for the new and changed routes of `family`, grouped by their attributes.
    fn announce_changed(
        &self,
        out: &mut Vec<u8>,
        family: Family,
        remote: &Open,
        comparison: &Comparison<'_>,
    ) {
        let Comparison { advertised, offer, old, new } = comparison;
        let Some(next_hop) = self.next_hop(&self.next_hops, family) else { return };

        // A change that concerns every route, or a ROUTE-REFRESH request, also resends the unchanged routes.
        let resends_all = self.next_hop(&advertised.next_hops, family) != Some(next_hop)
            || advertised.attributes != self.settings.attributes
            || advertised.offer.shutting_down != offer.shutting_down
            || advertised.refresh.contains(&family);

        let mut groups: BTreeMap<&Attributes, Vec<IpNet>> = BTreeMap::new();
        for (prefix, attributes) in new {
            if Family::of(&prefix.addr()) != family {
                continue;
            }
            if resends_all || old.get(prefix) != Some(attributes) {
                groups.entry(attributes).or_default().push(*prefix);
            }
        }

        let local_as = self.settings.local_as;
        let path = Path {
            family,
            next_hop,
            local_as,
            internal: remote.asn == local_as,
            four_octet_as: remote.four_octet_as,
        };
        for (attributes, networks) in groups {
            path.announce(out, &self.attributes(attributes, offer), &networks);
        }
    }

    /// Appends withdrawals for the routes of `family` that are no longer offered, or for all if it has lost its next
    /// hop.
    fn withdraw_removed(&self, out: &mut Vec<u8>, family: Family, comparison: &Comparison<'_>) {
        let Comparison { advertised, old, new, .. } = comparison;
        // Without a next hop, no route of this family was announced.
        if self.next_hop(&advertised.next_hops, family).is_none() {
            return;
        }

        let withdraws_all = self.next_hop(&self.next_hops, family).is_none();
        let removed: Vec<IpNet> = old
            .keys()
            .filter(|prefix| Family::of(&prefix.addr()) == family)
            .filter(|prefix| withdraws_all || !new.contains_key(prefix))
            .copied()
            .collect();
        update::withdraw(out, family, &removed);
    }

    /// Returns the attributes to send with a route: its `own`, merged with those configured for this router. During a
    /// graceful shutdown, a community and a local preference of 0 make routers prefer other paths (RFC 8326).
    fn attributes(&self, own: &Attributes, offer: &Offer) -> Attributes {
        let merged = own.over(&self.settings.attributes);
        if !offer.shutting_down {
            return merged;
        }
        let communities = vec![Community::GRACEFUL_SHUTDOWN];
        Attributes { communities, local_pref: Some(0), med: None }.over(&merged)
    }
}

/// Returns all routes to announce with their attributes: the host routes in `offer`, and then the aggregates.
fn prefixes<'a>(
    offer: &'a Offer,
    aggregates: &'a Aggregates,
) -> impl Iterator<Item = (IpNet, &'a Attributes)> {
    let hosts = offer.routes.iter().map(|(address, attributes)| ((*address).into(), attributes));
    hosts.chain(aggregates.iter().map(|(prefix, attributes)| (*prefix, attributes)))
}

#[cfg(test)]
mod tests;
