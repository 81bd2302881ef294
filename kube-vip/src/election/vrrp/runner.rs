//! Connects one group's state machine to its sockets, the fence and the main loop.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_vrrp::{
    self as vrrp, Advertisement, Lease, Mismatch, Position, Received, Router, Settings,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::address_list::PeerList;
use super::inputs::Inputs;
use super::notify::Notifier;
use super::resumption::Resumption;
use super::socket::{Endpoint, Packet, Sockets};
use super::steering::{Role, Steering};
use super::sync_group::{Member, Readiness};
use super::trackers::{TrackResult, Trackers};
use crate::config::vrrp::State;
use crate::drivers::dataplane::{Fence, Term};
use crate::election::STALL_TIMEOUT;
use crate::linux::boot_time;

/// The interval for retrying a socket and checking the main loop.
const TICK: Duration = Duration::from_secs(1);

/// Packets per iteration, so that a flood cannot stop advertisements.
const RECEIVE_BUDGET: usize = 1024;

/// A warning is shown for at least this long, and others are suppressed meanwhile.
const WARNING_TTL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Context {
    pub(super) fence: Fence,
    pub(super) heartbeat: watch::Receiver<Instant>,
    /// Wakes the main loop.
    pub(super) wake: watch::Sender<()>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) state: State,
    /// How often this host has become master.
    pub(super) epoch: u64,
    pub(super) priority: u8,
    pub(super) master: Option<IpAddr>,
    pub(super) track_results: Vec<TrackResult>,
    pub(super) fault: Option<String>,
    pub(super) warning: Option<String>,
    /// Set while the task is suspended.
    pub(super) resumption: Option<Box<Resumption>>,
}

/// Why this host does not participate in a group.
enum Inactive {
    Starting,
    Leaving,
    Fault(String),
}

struct Runner {
    context: Context,
    inputs: Inputs,
    /// `None` while this host does not participate.
    session: Option<(Router, Sockets)>,
    /// The lease in the fence.
    lease: Option<Lease>,
    report: Report,
    warned_at: Instant,
    sync_group_member: Member,
    peer_vips: PeerList,
    steering: Steering,
    /// In the master's last advertisement.
    master_priority: Option<u8>,
    /// Where the previous agent has stopped, until the first step.
    resume_point: Option<(Position, Endpoint)>,
    /// The end of the last lease that was offered.
    owned_until: Duration,
    /// The end of the previous agent's lease, which the fence knows only from the first plan on.
    inherited_until: Option<Duration>,
}

/// Takes part in one VRRP group until `inputs` is closed, and publishes its state in `reports`.
///
/// `sync_group_member` connects it to the other groups of its sync group. `resumption` is the old agent's state in an
/// upgrade, and otherwise the default.
pub(super) async fn run(
    context: Context,
    mut inputs: watch::Receiver<Inputs>,
    reports: watch::Sender<Report>,
    sync_group_member: Member,
    resumption: Resumption,
) {
    let first_inputs = inputs.borrow_and_update().clone();
    // The tracked checks start with the old agent's results.
    let inherited_track_results = resumption.results.clone();
    let mut trackers = Trackers::new(inherited_track_results);
    // The notifier runs the user's notify commands when the group's state changes.
    let mut notifier = Notifier::start(resumption.notified_state());
    let mut runner = Runner::new(context, first_inputs, sync_group_member);
    runner.report = reports.borrow().clone();
    runner.resume(resumption);

    loop {
        // During an upgrade, publish the state for the new agent, and stay silent unless that agent fails.
        if runner.inputs.is_suspended {
            let exported = Box::new(runner.export_state(notifier.state()));
            reports.send_modify(|report| report.resumption = Some(exported));

            let resumed_inputs =
                inputs.wait_for(|inputs| !inputs.is_suspended).await.map(|new| new.clone());
            match resumed_inputs {
                Ok(new) => runner.set_inputs(new),
                // The upgrade has succeeded, so the new agent speaks for this host. Exit without resigning.
                Err(_) => return notifier.finish().await,
            }
        }

        runner.report.track_results = trackers.update(&runner.inputs);
        let time_until_next_step = runner.step();
        runner.publish(&reports);
        // Notify commands may expect the VIPs to be assigned on a master, and removed otherwise, so they wait for that.
        runner.notify_if_vips_match_state(&mut notifier);

        let readable =
            OptionFuture::from(runner.session.as_ref().map(|(_, sockets)| sockets.readable()));
        tokio::select! {
            changed = inputs.changed() => match changed {
                Ok(()) => {
                    let new = inputs.borrow_and_update().clone();
                    runner.set_inputs(new);
                }
                Err(_) => break,
            },
            Some(()) = readable => {}
            () = trackers.changed() => {}
            () = runner.sync_group_member.changed() => {}
            () = sleep(time_until_next_step) => {}
        }
    }

    // Leave the group, its checks and its sync group before the notify commands for `Stop` run.
    runner.leave();
    drop(trackers);
    drop(runner.sync_group_member);
    notifier.update(&runner.inputs.group, State::Stop, runner.report.priority);
    notifier.finish().await;
}

fn now() -> Duration {
    Duration::from_nanos(boot_time())
}

impl Runner {
    fn new(context: Context, inputs: Inputs, member: Member) -> Self {
        Self {
            context,
            inputs,
            session: None,
            lease: None,
            report: Report::default(),
            warned_at: Instant::now(),
            sync_group_member: member,
            peer_vips: PeerList::default(),
            steering: Steering::default(),
            master_priority: None,
            resume_point: None,
            owned_until: Duration::ZERO,
            inherited_until: None,
        }
    }

    /// Adopts the old agent's state in an upgrade: the effect of any `kube-vip move` or `drain` command (`steering`),
    /// the end of its ownership in the kernel, and its VRRP state and timers (`position`).
    fn resume(&mut self, resumption: Resumption) {
        self.steering = resumption.steering;
        self.steering.set_drained(self.inputs.is_drained, now());
        self.inherited_until = Some(resumption.offered_until);

        // The VRRP state is valid only at the interface and address that the old agent has used.
        let old_endpoint = resumption.endpoint.and_then(Result::ok);
        self.resume_point = resumption.position.zip(old_endpoint);
    }

    /// Collects the state that the new agent needs in an upgrade. `notified` is the state for which the notify commands
    /// have last run.
    ///
    /// Agents of different versions exchange the result, so its field names are fixed, and some differ from those here.
    fn export_state(&self, notified: State) -> Resumption {
        let group = &self.inputs.group;
        let tracker_names = group.track.iter().map(|tracker| tracker.name.clone());

        Resumption {
            id: group.id,
            interface: group.interface.clone(),
            vips: group.vips.clone(),
            endpoint: self.inputs.endpoint.clone(),
            is_cut_off: self.inputs.ignores_send_errors,
            down: self.inputs.down_interfaces.clone(),
            holds_vips: self.inputs.holds_vips,
            // The state of the VRRP state machine, if this host takes part.
            position: self.session.as_ref().map(|(router, _)| router.position()),
            epoch: self.report.epoch,
            offered_until: self.owned_until,
            readiness: self.sync_group_member.readiness(),
            // The effect of any `kube-vip move` or `drain`.
            steering: self.steering.clone(),
            // The last result of each tracked check.
            results: tracker_names.zip(self.report.track_results.iter().cloned()).collect(),
            notified: notified.name().to_owned(),
        }
    }

    /// Adopts new inputs from the main loop. It starts any new `kube-vip move` or `drain` command, which steers the
    /// election through this host's priority. On a master, it also tells the kernel of added and removed VIPs.
    fn set_inputs(&mut self, inputs: Inputs) {
        self.steering.set_drained(inputs.is_drained, now());
        // The comparison includes the command's sequence number, so that a repeated command counts as new.
        if let Some((_sequence_number, order)) = inputs.move_order
            && inputs.move_order != self.inputs.move_order
        {
            self.steering.begin(order, now());
        }

        let old_inputs = std::mem::replace(&mut self.inputs, inputs);
        let old_vips = old_inputs.group.vips;
        // Only a master has a lease, which is the time for which the kernel may answer for the VIPs.
        if let Some(lease) = self.lease
            && old_vips != self.inputs.group.vips
        {
            self.withdraw(old_vips.iter().filter(|vip| !self.inputs.group.vips.contains(vip)));
            self.renew_ownership(lease);
        }
    }

    /// Runs the VRRP state machine once: updates the priority, handles the received advertisements and the timers, and
    /// reports the new state. Returns how long to wait before the next step.
    fn step(&mut self) -> Duration {
        // The commands `kube-vip move` and `drain` ("steering") adjust the priority that follows from the configuration
        // and the checks.
        let base_priority = self.base_priority();
        self.report.priority = self.steering.priority(base_priority);
        self.expire_warning();

        // This group may be master only if all other groups of its sync group are ready too.
        let sync_group_readiness = self
            .sync_group_member
            .worst_readiness_of_others(self.inputs.options.sync_group.as_ref());
        // Move the state machine and its sockets out of `self`. They are put back at the end of this step.
        let (mut router, sockets) = match self.take_session() {
            Ok(session) => session,
            Err(reason) => {
                self.deactivate(reason);
                return TICK;
            }
        };

        self.resign_if_required(&mut router, &sockets, &sync_group_readiness);

        // Read the clock before the queue, so that a timer fires only if no advertisement had arrived by its deadline.
        let started = now();
        let is_queue_empty = self.receive_packets(&mut router, &sockets);
        let priority_to_advertise = router.poll(started);
        self.apply_router_state(&mut router, &sockets, priority_to_advertise);

        self.report_state(&router, sockets.endpoint.source, sync_group_readiness);
        self.steering.advance_move(self.role(&router), base_priority, &self.inputs.group, now());

        let pause = router.deadline().saturating_sub(now()).min(TICK);
        self.session = Some((router, sockets));
        if is_queue_empty { pause } else { Duration::ZERO }
    }

    /// The configured priority with the weights of the tracked checks. One without a result yet counts as passing.
    fn base_priority(&self) -> u8 {
        let passing =
            self.report.track_results.iter().map(|result| !matches!(result, Some(Err(_))));
        self.inputs.group.effective_priority(passing)
    }

    /// Queues the notify commands for the group's state once the VIPs are assigned or removed to match it, because the
    /// commands may expect that.
    fn notify_if_vips_match_state(&self, notifier: &mut Notifier) {
        let is_master = self.report.state == State::Master;
        let addresses_match_state = self.inputs.holds_vips == is_master;
        if addresses_match_state {
            notifier.update(&self.inputs.group, self.report.state, self.report.priority);
        }
    }

    /// Withdraws a warning that has not been repeated recently.
    fn expire_warning(&mut self) {
        if self.warned_at.elapsed() > WARNING_TTL.max(3 * self.inputs.group.interval) {
            self.report.warning = None;
        }
    }

    /// Keeps the router from being master until the `others` in its sync group are ready to be master too. A master
    /// resigns if they are not, or if the command `kube-vip move` or `drain` has ordered it to yield.
    fn resign_if_required(&mut self, router: &mut Router, sockets: &Sockets, others: &Readiness) {
        // `hold` bars the router from being master, or lifts that bar. If a master resigns, `hold` and `resign` return
        // the priority that it must advertise.
        let waits_for_sync_group = *others != Readiness::Ready;
        let mut resignation_priority = router.hold(waits_for_sync_group, now());
        let is_ordered_to_resign = self.steering.take_resignation(&self.inputs.group, now());
        if is_ordered_to_resign {
            resignation_priority = resignation_priority.or(router.resign(now()));
        }

        if resignation_priority.is_some() {
            self.apply_router_state(router, sockets, resignation_priority);
        }
    }

    /// Reduces the router's state to what `move` and `drain` need: master, or backup with the master's priority if
    /// there is one.
    fn role(&self, router: &Router) -> Role {
        match router.state() {
            vrrp::State::Master(_) => Role::Master,
            vrrp::State::Backup { master: Some(_) } => Role::Backup(self.master_priority),
            vrrp::State::Backup { master: None } | vrrp::State::Claiming => Role::Backup(None),
        }
    }

    /// Passes the queued advertisements of other hosts to the router, and carries out its reaction to each. Returns
    /// whether the queue was emptied within [`RECEIVE_BUDGET`].
    fn receive_packets(&mut self, router: &mut Router, sockets: &Sockets) -> bool {
        for _ in 0..RECEIVE_BUDGET {
            let Some(packet) = sockets.receive() else { return true };
            let is_own_packet = packet.source == sockets.endpoint.source;
            if is_own_packet {
                continue;
            }
            let Some(received) = self.validate(&packet) else { continue };

            let priority_to_advertise = router.receive(received, now());
            let is_from_master =
                router.state() == vrrp::State::Backup { master: Some(packet.source) };
            if is_from_master {
                self.master_priority = Some(received.priority);
            }
            self.apply_router_state(router, sockets, priority_to_advertise);
        }
        false
    }

    /// Copies the router's state into the report, and tells the other groups of the sync group whether this one is
    /// ready. `others` is the worst state among them; a fault there is a fault here too.
    fn report_state(&mut self, router: &Router, own_address: IpAddr, others: Readiness) {
        match router.state() {
            vrrp::State::Backup { master } => {
                self.report.state = State::Backup;
                self.report.master = master;
            }
            vrrp::State::Claiming => self.report.state = State::Backup,
            vrrp::State::Master(_) => {
                self.report.state = State::Master;
                self.report.master = Some(own_address);
            }
        }

        self.report.fault = None;
        if let Readiness::Fault(name) = others {
            self.report.state = State::Fault;
            self.report.fault = Some(format!("{name} of its sync group has a fault"));
        }

        let readiness = if router.is_ready() { Readiness::Ready } else { Readiness::Waiting };
        self.sync_group_member.publish(self.inputs.options.sync_group.clone(), readiness);
    }

    /// Leaves the group, and reports the `reason` in the status and to the other groups of the sync group.
    fn deactivate(&mut self, reason: Inactive) {
        self.leave();

        let readiness = match reason {
            Inactive::Fault(_) => Readiness::Fault(self.inputs.group.name.clone()),
            Inactive::Starting | Inactive::Leaving => Readiness::Waiting,
        };
        self.sync_group_member.publish(self.inputs.options.sync_group.clone(), readiness);

        self.report.master = None;
        self.report.fault = None;
        match reason {
            Inactive::Starting => self.report.state = State::Init,
            Inactive::Leaving => self.report.state = State::Stop,
            Inactive::Fault(fault) => {
                self.report.state = State::Fault;
                self.report.fault = Some(fault);
            }
        }
    }

    /// Returns the endpoint at which this host may participate, or the reason why it may not.
    fn check_eligibility(&self) -> Result<Endpoint, Inactive> {
        if self.inputs.leaving {
            return Err(Inactive::Leaving);
        }

        let endpoint = match &self.inputs.endpoint {
            Some(Ok(endpoint)) => *endpoint,
            Some(Err(fault)) => return Err(Inactive::Fault(fault.clone())),
            None => return Err(Inactive::Starting),
        };
        if self.context.heartbeat.borrow().elapsed() > STALL_TIMEOUT {
            return Err(Inactive::Fault(format!("main loop stalled for {STALL_TIMEOUT:?}")));
        }

        for (tracker, result) in self.inputs.group.track.iter().zip(&self.report.track_results) {
            match result {
                // A tracker without a weight causes a fault instead of changing the priority.
                Some(Err(error)) if tracker.weight == 0 => {
                    return Err(Inactive::Fault(format!("{} failed: {error}", tracker.name)));
                }
                // A host joins only once every tracker has a result. A tracker that a reload adds later does not make
                // the host leave.
                None if self.session.is_none() => return Err(Inactive::Starting),
                _ => {}
            }
        }
        Ok(endpoint)
    }

    /// Takes the VRRP state machine and its sockets out of `self`, with updated settings; the caller puts them back.
    /// New ones are created at the start, and when the interface or source address has changed.
    ///
    /// Fails with the reason if this host must not take part now.
    fn take_session(&mut self) -> Result<(Router, Sockets), Inactive> {
        let resume_point = self.resume_point.take();
        let endpoint = self.check_eligibility()?;
        let settings = self.router_settings(endpoint.source);

        let current = self.session.take_if(|(_, sockets)| sockets.endpoint == endpoint);
        if let Some((mut router, sockets)) = current {
            router.settings = settings;
            return Ok((router, sockets));
        }

        // In an upgrade, the old agent's VRRP state and timers are valid only at the same endpoint.
        let saved_state = match resume_point {
            Some((saved_state, old_endpoint)) if old_endpoint == endpoint => Some(saved_state),
            _ => None,
        };
        self.open_session(endpoint, settings, saved_state)
    }

    /// The settings of the VRRP state machine for a host that advertises from `address`.
    fn router_settings(&self, address: IpAddr) -> Settings {
        let group = &self.inputs.group;
        let preempt_delay = self.steering.preempt_delay(group);
        Settings {
            version: group.advertisement().version,
            address,
            priority: self.report.priority,
            interval: group.interval,
            // `None` disables preemption, which must wait until the master's NAT flows have been replicated here.
            preempt_delay: if self.inputs.catching_up { None } else { preempt_delay },
        }
    }

    /// Opens the sockets at `endpoint`, and creates the VRRP state machine. In an upgrade, the machine continues from
    /// the old agent's `saved_state`. Without one, this host first ends any earlier session and ownership, and starts
    /// as a backup.
    fn open_session(
        &mut self,
        endpoint: Endpoint,
        settings: Settings,
        saved_state: Option<Position>,
    ) -> Result<(Router, Sockets), Inactive> {
        if saved_state.is_none() {
            self.leave();
        }

        let sockets = Sockets::open(endpoint).map_err(|error| {
            Inactive::Fault(format!("failed to open a VRRP socket on {}: {error}", endpoint.source))
        })?;
        let Some(saved_state) = saved_state else {
            return Ok((Router::new(settings, now()), sockets));
        };

        // A master takes over the old agent's ownership in the kernel.
        let router = Router::resume(settings, saved_state);
        if let vrrp::State::Master(lease) = router.state() {
            self.renew_ownership(lease);
        }
        Ok((router, sockets))
    }

    /// Decodes a packet; `None` unless it is an acceptable advertisement for this group. Warns of one for this group
    /// that is invalid, has other settings, or comes from an unknown host beyond the link.
    fn validate(&mut self, packet: &Packet) -> Option<Received> {
        let group = &self.inputs.group;
        let source = packet.source;
        if Advertisement::peek_id(&packet.payload) != Some(group.id) {
            return None;
        }
        if !packet.is_on_link && !group.peers.contains(&source) {
            self.warn(format!("ignoring {source}, which is behind a router and not in `peers`"));
            return None;
        }

        match Advertisement::decode(&packet.payload, source, packet.destination) {
            Ok(advertisement) => self.check_settings(&advertisement, source),
            Err(error) => {
                self.warn(format!("invalid advertisement from {source}: {error}"));
                None
            }
        }
    }

    /// Warns if a peer's settings differ from this host's. Returns `None` if its advertisement must be discarded.
    fn check_settings(&mut self, other: &Advertisement, source: IpAddr) -> Option<Received> {
        let own = self.inputs.group.advertisement();

        // keepalived sends no password under `vrrp_strict`, whatever its file says. So a password on only one side is
        // tolerated here. The peer is not as tolerant: it discards this host's advertisements.
        let only_one_has_password = own.password.is_some() != other.password.is_some();
        // Discard the advertisement if the settings are incompatible.
        if let Some(mismatch) = Mismatch::between(&own, other) {
            let is_tolerated = mismatch == Mismatch::Password && only_one_has_password;
            if mismatch.is_fatal() && !is_tolerated {
                self.warn(format!("{source} {mismatch}"));
                return None;
            }
        }

        // Remember the peer's list of VIPs, and compare it with this host's.
        let lists_different_vips = self.peer_vips.observe(&own, other, source, now());
        // The advertisement is accepted, but any difference gets a warning. `between` reports only one difference, so
        // compare again with equal lists of VIPs to find any in the other settings.
        let with_same_list = Advertisement { addresses: other.addresses.clone(), ..own };
        let settings_mismatch = Mismatch::between(&with_same_list, other);

        if only_one_has_password {
            self.warn(format!(
                "{source} has a different password, and one of the two is empty, so priorities do \
                 not apply; set the same one"
            ));
        } else if let Some(mismatch) = settings_mismatch {
            self.warn(format!("{source} {mismatch}"));
        } else if lists_different_vips {
            self.warn(format!("{source} {}", Mismatch::Addresses));
        }

        Some(Received {
            source,
            priority: other.priority,
            interval: other.interval,
            // This says that the peer may discard this host's advertisements. A different list of VIPs does not count,
            // because this host also advertises with the peer's list.
            mismatched: settings_mismatch.is_some(),
        })
    }

    /// Carries out what the state machine has decided, in the order that [`Router`] requires. It stops answering for
    /// the VIPs if this host is no longer master, sends any advertisement, and then starts or extends a master's lease.
    /// The lease is the time for which the kernel may answer for the VIPs.
    fn apply_router_state(
        &mut self,
        router: &mut Router,
        sockets: &Sockets,
        priority_to_advertise: Option<u8>,
    ) {
        let lease = match router.state() {
            vrrp::State::Master(lease) => Some(lease),
            vrrp::State::Backup { .. } | vrrp::State::Claiming => None,
        };
        if lease.is_none() {
            let has_ended = self.end_lease();
            // The kernel may still answer for the VIPs, so send nothing: a resignation would make a backup take over.
            if !has_ended {
                return;
            }
        }

        // Send the advertisement. Errors are ignored while the interface is down, if the group tolerates that.
        if let Some(priority) = priority_to_advertise
            && let Err(error) = self.advertise(sockets, priority)
            && !self.inputs.ignores_send_errors
        {
            self.warn(format!(
                "failed to send an advertisement: {error}; allow IP protocol 112 in the firewall"
            ));
            // A host that cannot advertise must not be master, so it starts again as a backup.
            self.end_lease();
            *router = Router::new(router.settings, now());
            return;
        }

        if let Some(lease) = lease
            && self.lease != Some(lease)
        {
            let has_become_master = self.lease.is_none();
            if has_become_master {
                self.report.epoch += 1;
            }
            self.renew_ownership(lease);
        }
    }

    /// Leaves the group: stops answering for the VIPs, and closes the sockets. A master also advertises that it stops,
    /// so that a backup takes over at once, but only if the kernel no longer answers for the VIPs.
    fn leave(&mut self) {
        let has_kernel_stopped_answering = self.end_lease();
        // The session ends in any case. `stop` returns a priority to advertise only on a master.
        if let Some((router, sockets)) = self.session.take()
            && let Some(resignation_priority) = router.stop()
            && has_kernel_stopped_answering
        {
            // If the link is down, the backups time out instead.
            let _ = self.advertise(&sockets, resignation_priority);
        }
    }

    /// Sends an advertisement with `priority`. If a peer lists other VIPs, a copy with its list follows, because
    /// keepalived would discard the first.
    fn advertise(&self, sockets: &Sockets, priority: u8) -> std::io::Result<()> {
        let group = &self.inputs.group;
        let own = Advertisement { priority, ..group.advertisement() };
        sockets.send(&own, &group.peers)?;

        if let Some(copy) = self.peer_vips.copy_with_peer_list(&own) {
            sockets.send(&copy, &group.peers)?;
        }
        Ok(())
    }

    /// Lets the kernel answer for the group's VIPs until the end of `lease`.
    fn renew_ownership(&mut self, lease: Lease) {
        self.lease = Some(lease);
        self.owned_until = lease.until;

        let term = Term { epoch: self.report.epoch, until: lease.until.as_nanos() as u64 };
        for vip in &self.inputs.group.vips {
            if let Err(error) = self.context.fence.offer(vip, term) {
                error!(%error, %vip, "failed to renew VIP ownership");
            }
        }
    }

    /// Makes the kernel stop answering for the VIPs, whether under this agent's lease or under one from before an
    /// upgrade.
    ///
    /// Returns `false` if that has failed. The kernel may then answer until the deadline, so this host must not invite
    /// a takeover by advertising priority 0.
    fn end_lease(&mut self) -> bool {
        let inherited_until = self.inherited_until.take();
        let has_inherited_lease = inherited_until.is_some_and(|until| now() < until);
        // `end_left` revokes the leftover ownership of the previous agent in the kernel.
        if has_inherited_lease && let Err(error) = self.context.fence.end_left() {
            error!(%error, "failed to end the previous agent's VIP ownership");
            return false;
        }

        if self.lease.take().is_none() {
            return true;
        }
        self.withdraw(self.inputs.group.vips.iter())
    }

    /// Ends the ownership of `vips`, and returns whether that succeeded for all of them.
    fn withdraw<'a>(&self, vips: impl Iterator<Item = &'a IpAddr>) -> bool {
        let mut all_withdrawn = true;
        for vip in vips {
            if let Err(error) = self.context.fence.withdraw(vip) {
                error!(%error, "failed to end VIP ownership");
                all_withdrawn = false;
            }
        }
        all_withdrawn
    }

    /// Logs and shows a warning. While one is shown, a repetition extends it and any other is dropped.
    fn warn(&mut self, text: String) {
        if self.report.warning.is_none() {
            warn!(group = self.inputs.group.name, "VRRP: {text}");
        } else if self.report.warning.as_ref() != Some(&text) {
            return;
        }

        self.report.warning = Some(text);
        self.warned_at = Instant::now();
    }

    /// Sends the report, logs a change of state, and wakes the main loop if anything has changed.
    fn publish(&self, reports: &watch::Sender<Report>) {
        let before = reports.send_replace(self.report.clone());

        let Report { state, priority, fault, .. } = &self.report;
        if before.state != *state {
            let group = &self.inputs.group.name;
            match fault {
                Some(fault) => warn!(group, "VRRP state is fault: {fault}"),
                None => info!(group, priority, "VRRP state is {}", state.name()),
            }
        }

        if before != self.report {
            self.context.wake.send_replace(());
        }
    }
}
