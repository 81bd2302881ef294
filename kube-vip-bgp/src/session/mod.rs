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
const SEND_HOLD_TIME: Duration = Duration::from_secs(120);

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
    old_routes: BTreeMap<IpNet, &'a Attributes>,
    new_routes: BTreeMap<IpNet, &'a Attributes>,
}

impl<'a> Comparison<'a> {
    /// Groups the offered routes of `family` by their attributes. A route that the router already has with the same
    /// attributes is left out, unless `includes_unchanged` is set.
    fn routes_to_announce(
        &self,
        family: Family,
        includes_unchanged: bool,
    ) -> BTreeMap<&'a Attributes, Vec<IpNet>> {
        let mut groups: BTreeMap<&'a Attributes, Vec<IpNet>> = BTreeMap::new();
        for (prefix, attributes) in &self.new_routes {
            if Family::of(&prefix.addr()) != family {
                continue;
            }
            if includes_unchanged || self.old_routes.get(prefix) != Some(attributes) {
                groups.entry(*attributes).or_default().push(*prefix);
            }
        }
        groups
    }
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
    hold_down_until: Option<Instant>,
    input: Vec<u8>,
    output: Vec<u8>,
    /// `None` until the routes are known. An early End-of-RIB would flush routes retained by graceful restart.
    offer: Option<Offer>,
    aggregates: Arc<Aggregates>,
    next_hops: NextHops,
    advertised: Option<Advertised>,
}

impl Session {
    /// Begins a BGP session over a TCP connection that has just been made, and queues its OPEN message.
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
            // Until the hold time is negotiated, it limits the wait for the router's OPEN.
            hold_time: settings.hold_time.max(OPEN_TIMEOUT),
            settings,
            state: State::OpenSent,
            end: None,
            remote: None,
            last_received: now,
            last_keepalive: now,
            last_progress: now,
            hold_down_until: None,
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

    /// Sets the routes to announce to the router: the host routes in `offer`, and the shorter prefixes in `aggregates`.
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

    /// Takes bytes from the router, in pieces of any size, and handles each complete message. An incomplete message is
    /// kept for the next call, and a malformed one ends the session with a NOTIFICATION.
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

    /// Runs the timers. Ends the session if the router has been silent, or has not read our output, for too long.
    /// Otherwise queues a KEEPALIVE and UPDATEs if they are due.
    pub fn tick(&mut self, now: Instant) {
        if self.end.is_some() {
            return;
        }
        if self.hold_deadline().is_some_and(|deadline| deadline <= now) {
            return self.fail(End::Silent(self.hold_time), Notification::HOLD_TIMER_EXPIRED, &[]);
        }

        // Nothing new is queued until the router has read the earlier messages.
        if !self.output.is_empty() {
            let is_stalled = self.last_progress + SEND_HOLD_TIME <= now;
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
        if self.hold_down_until.is_some_and(|until| until <= now) {
            self.hold_down_until = None;
        }
        if self.state == State::Established && self.hold_down_until.is_none() {
            self.queue_updates();
        }
    }

    /// Returns when [`Self::tick`] must be called next: at the earliest of the running timers.
    pub fn deadline(&self) -> Option<Instant> {
        let send_deadline = if self.output.is_empty() {
            earliest(self.keepalive_deadline(), self.hold_down_until)
        } else {
            // While output is waiting, nothing new is queued, so only the timeout for a stalled send matters.
            Some(self.last_progress + SEND_HOLD_TIME)
        };
        earliest(send_deadline, self.hold_deadline())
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

        // The routes of an address family are sent only if it has a next hop.
        let sends_v4 = self.next_hop(&advertised.next_hops, Family::V4).is_some();
        let sends_v6 = self.next_hop(&advertised.next_hops, Family::V6).is_some();
        prefixes(&advertised.offer, &advertised.aggregates)
            .filter(|(prefix, _)| if prefix.addr().is_ipv4() { sends_v4 } else { sends_v6 })
            .count()
    }

    /// Returns a message for each address family whose routes should be announced but cannot be, with the reason.
    pub fn obstacles(&self) -> Vec<String> {
        let Some(router_open) = &self.remote else { return Vec::new() };
        let Some(offer) = &self.offer else { return Vec::new() };

        let mut obstacles = Vec::new();
        for family in Family::BOTH {
            let has_routes = prefixes(offer, &self.aggregates)
                .any(|(prefix, _)| Family::of(&prefix.addr()) == family);
            if has_routes {
                obstacles.extend(self.describe_obstacle(family, router_open));
            }
        }
        obstacles
    }

    /// Says why routes of `family` cannot be announced to the router that sent `router_open`; `None` if they can.
    fn describe_obstacle(&self, family: Family, router_open: &Open) -> Option<String> {
        let (name, setting) = match family {
            Family::V4 => ("IPv4", "mpbgp_ipv4"),
            Family::V6 => ("IPv6", "mpbgp_ipv6"),
        };

        if !router_open.families.contains(&family) {
            return Some(format!("the router has not activated {name} unicast for this session"));
        }
        if self.next_hop(&self.next_hops, family).is_none() {
            return Some(format!(
                "this host has no {name} address to be the next hop; add one, or set {setting}"
            ));
        }
        None
    }

    /// Advances the BGP state machine by one message from the router. A NOTIFICATION ends the session, and so does a
    /// message that the current state does not allow.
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
                self.hold_down_until = Some(now + self.settings.hold_down);
            }
            // This host learns no routes, so an UPDATE only shows that the router is alive.
            (State::Established, Message::Keepalive | Message::Update) => {}
            (State::Established, Message::RouteRefresh(family)) => self.schedule_refresh(family),
            (State::OpenSent, _) => self.close(Notification::UNEXPECTED_IN_OPEN_SENT),
            (State::OpenConfirm, _) => self.close(Notification::UNEXPECTED_IN_OPEN_CONFIRM),
            (_, _) => self.close(Notification::UNEXPECTED_IN_ESTABLISHED),
        }
    }

    /// Notes the router's request to send all routes of `family` again. Does nothing for an unsupported family
    /// (`None`), or before any routes have been sent.
    fn schedule_refresh(&mut self, family: Option<Family>) {
        if let Some(advertised) = &mut self.advertised
            && let Some(family) = family
            && !advertised.refresh.contains(&family)
        {
            advertised.refresh.push(family);
        }
    }

    /// Validates the router's OPEN, and either confirms it with a KEEPALIVE or ends the session.
    fn handle_open(&mut self, open: Open, now: Instant) {
        let Settings { local_as, router_id, remote_as, hold_time, .. } = self.settings;
        let is_in_our_as = open.asn == local_as;

        // The router's AS must be the configured one, or any but ours if an external one is required.
        if remote_as == Some(ANY_EXTERNAL_AS) {
            if is_in_our_as {
                return self.close(Notification::BAD_AS);
            }
        } else if let Some(expected) = remote_as
            && expected != open.asn
        {
            let end = End::OtherAs { found: open.asn, expected };
            return self.fail(end, Notification::BAD_AS, &[]);
        }

        // AS 0 is reserved (RFC 7607 §2).
        if open.asn == 0 {
            return self.close(Notification::BAD_AS);
        }
        // A router ID is not zero, and is unique within its AS (RFC 6286 §2.2).
        let has_our_id = is_in_our_as && open.router_id == router_id;
        if open.router_id.is_unspecified() || has_our_id {
            return self.close(Notification::BAD_IDENTIFIER);
        }
        // A hold time is zero or at least three seconds (RFC 4271 §4.2).
        if matches!(open.hold_time, 1 | 2) {
            return self.close(Notification::BAD_HOLD_TIME);
        }

        // The shorter of the two proposed hold times applies.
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

    /// Chooses the next hop for routes of `family` from `next_hops`. Returns `None` if such routes cannot be sent,
    /// because the router has not activated the family or no address fits.
    fn next_hop(&self, next_hops: &NextHops, family: Family) -> Option<NextHop> {
        let remote = self.remote.as_ref().filter(|open| open.families.contains(&family))?;
        let allows_ipv6_for_ipv4 = remote.extended_next_hop && self.settings.over_ipv6;
        next_hops.for_family(family, allows_ipv6_for_ipv4)
    }

    /// Queues UPDATEs for the difference between the routes that the router has (`advertised`) and those that it should
    /// have (`offer`), and records the latter as advertised. The first UPDATEs of each address family end with an
    /// End-of-RIB marker.
    fn queue_updates(&mut self) {
        let Some(offer) = &self.offer else { return };
        let Some(router_open) = &self.remote else { return };
        if self.is_advertised(offer) {
            return;
        }

        let is_initial_update = self.advertised.is_none();
        let advertised = self.advertised.take().unwrap_or_default();
        let comparison = Comparison {
            advertised: &advertised,
            offer,
            old_routes: prefixes(&advertised.offer, &advertised.aggregates).collect(),
            new_routes: prefixes(offer, &self.aggregates).collect(),
        };

        let mut out = Vec::new();
        for family in Family::BOTH {
            if !router_open.families.contains(&family) {
                continue;
            }
            self.announce_changed(&mut out, family, router_open, &comparison);
            self.withdraw_removed(&mut out, family, &comparison);
            if is_initial_update {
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

    /// Appends UPDATEs for the new and changed routes of `family`. Routes with equal attributes share messages. Appends
    /// nothing if the family has no next hop.
    fn announce_changed(
        &self,
        out: &mut Vec<u8>,
        family: Family,
        router_open: &Open,
        comparison: &Comparison<'_>,
    ) {
        let Comparison { advertised, offer, .. } = comparison;
        let Some(next_hop) = self.next_hop(&self.next_hops, family) else { return };

        // A change that concerns every route, or a ROUTE-REFRESH request, also resends the unchanged routes.
        let resends_all = self.next_hop(&advertised.next_hops, family) != Some(next_hop)
            || advertised.attributes != self.settings.attributes
            || advertised.offer.shutting_down != offer.shutting_down
            || advertised.refresh.contains(&family);

        let local_as = self.settings.local_as;
        let path = Path {
            family,
            next_hop,
            local_as,
            internal: router_open.asn == local_as,
            four_octet_as: router_open.four_octet_as,
        };
        for (attributes, networks) in comparison.routes_to_announce(family, resends_all) {
            path.announce(out, &self.attributes_to_send(attributes, offer), &networks);
        }
    }

    /// Appends withdrawals for the routes of `family` that are no longer offered, or for all if it has lost its next
    /// hop.
    fn withdraw_removed(&self, out: &mut Vec<u8>, family: Family, comparison: &Comparison<'_>) {
        let Comparison { advertised, old_routes, new_routes, .. } = comparison;
        // Without a next hop, no route of this family was announced.
        if self.next_hop(&advertised.next_hops, family).is_none() {
            return;
        }

        let withdraws_all = self.next_hop(&self.next_hops, family).is_none();
        let removed: Vec<IpNet> = old_routes
            .keys()
            .filter(|prefix| Family::of(&prefix.addr()) == family)
            .filter(|prefix| withdraws_all || !new_routes.contains_key(prefix))
            .copied()
            .collect();
        update::withdraw(out, family, &removed);
    }

    /// Returns the attributes to send with a route: its `own`, merged with those configured for this router. During a
    /// graceful shutdown, a community and a local preference of 0 make routers prefer other paths (RFC 8326).
    fn attributes_to_send(&self, own: &Attributes, offer: &Offer) -> Attributes {
        // `a.over(b)` has the communities of both. For the other attributes, `a` takes precedence.
        let merged = own.over(&self.settings.attributes);
        if !offer.shutting_down {
            return merged;
        }
        let communities = vec![Community::GRACEFUL_SHUTDOWN];
        Attributes { communities, local_pref: Some(0), med: None }.over(&merged)
    }
}

fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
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
