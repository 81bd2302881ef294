//! The task that starts and stops sessions, paces their messages and publishes their leases.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_dhcp::Transmit;
use kube_vip_kubernetes::events::{Event, Events, Subject};
use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::records::Records;
use super::renewals::Renewals;
use super::session::{Session, describe};
use super::socket::{self, Listener};
use super::window::Window;
use super::{Inputs, Report, now};
use crate::config::{DhcpBindings, DhcpClient};
use crate::features::interface::send_if_changed;
use crate::linux::{PacketSocket, Wire as _, frames};

/// 80 messages per second: switches with DHCP snooping commonly shut a port down above 100.
const MESSAGE_INTERVAL: Duration = Duration::from_micros(12_500);

/// Each publication makes the source evaluate the Services with DHCP.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// Holds any received frame of a standard Ethernet MTU.
const RECEIVE_BUFFER_SIZE: usize = 2048;

/// Polling interval: record expiry and changes of VIP ownership raise no event.
const MAX_SLEEP: Duration = Duration::from_secs(1);

pub(super) struct Runner {
    inputs: Inputs,
    sessions: BTreeMap<String, Session>,
    records: Records,
    renewals: Renewals,
    events: Events,
    /// Clients that cannot run, and the reported cause.
    failures: BTreeMap<String, String>,
    /// Interface index and frame.
    releases: VecDeque<(u32, Vec<u8>)>,
    sender: Option<PacketSocket>,
    listener: Option<Listener>,
    next_message_at: Duration,
}

impl Runner {
    fn new(inputs: Inputs, records: Records, events: Events) -> Self {
        Self {
            inputs,
            sessions: BTreeMap::new(),
            records,
            renewals: Renewals::default(),
            events,
            failures: BTreeMap::new(),
            releases: VecDeque::new(),
            sender: None,
            listener: None,
            next_message_at: Duration::ZERO,
        }
    }

    /// The background task that runs all of this host's DHCP clients. It waits for the first `inputs`, and then runs
    /// for ever.
    ///
    /// At a limited rate, it publishes the leased addresses (`bindings`), each client's state (`reports`), and the
    /// `interfaces` that clients use.
    pub(super) async fn run(
        mut inputs: watch::Receiver<Option<Inputs>>,
        store: Option<Store>,
        events: Events,
        bindings: watch::Sender<Option<DhcpBindings>>,
        reports: watch::Sender<BTreeMap<String, Report>>,
        interfaces: watch::Sender<BTreeSet<u32>>,
    ) {
        let Some(first_inputs) = wait_for_inputs(&mut inputs).await else { return };
        let mut runner = Self::new(first_inputs, Records::open(store), events);
        runner.sync_sessions();

        let mut buffer = vec![0; RECEIVE_BUFFER_SIZE];
        let mut publish_at = Duration::ZERO;
        loop {
            let mut wake_at = runner.step(now());
            if now() < publish_at {
                wake_at = wake_at.min(publish_at);
            } else {
                send_if_changed(&bindings, runner.bindings());
                send_if_changed(&interfaces, runner.interfaces());
                reports.send_replace(runner.reports());
                publish_at = now() + PUBLISH_INTERVAL;
            }
            runner.wait(wake_at, &mut inputs, &mut buffer).await;
        }
    }

    /// Sleeps until the time `due`, and handles incoming frames meanwhile. Returns early if a frame changes a client's
    /// state, or after adjusting the sessions to new inputs or new lease records.
    async fn wait(
        &mut self,
        due: Duration,
        inputs: &mut watch::Receiver<Option<Inputs>>,
        buffer: &mut [u8],
    ) {
        while now() < due {
            // No frame is awaited while the listener is closed.
            let next_frame = self.listener.as_ref().map(|listener| listener.receive(buffer));
            tokio::select! {
                () = sleep(due.saturating_sub(now())) => return,
                Ok(()) = inputs.changed() => {
                    if let Some(new) = &*inputs.borrow_and_update() {
                        self.inputs = new.clone();
                    }
                    return self.sync_sessions();
                }
                Some(()) = self.records.reload_on_change() => return self.sync_sessions(),
                Some(Ok((length, interface))) = OptionFuture::from(next_frame) => {
                    let has_changed = self.receive(&buffer[..length], interface);
                    if has_changed {
                        return;
                    }
                }
            }
        }
    }

    /// Starts and stops DHCP sessions to match the plan and the shared lease records, and reports the clients that
    /// cannot run.
    fn sync_sessions(&mut self) {
        let records_may_lack_renewals = self.records.check_for_recent_api_outage();
        self.release_removed_clients();
        self.stop_outdated_sessions();
        self.start_sessions(records_may_lack_renewals);
        self.report_failures();
    }

    /// Ends the sessions of clients that have left the configuration, deletes their records, and queues their releases.
    fn release_removed_clients(&mut self) {
        let clients = &self.inputs.config.network.dhcp;
        let removed = self.sessions.extract_if(.., |key, _| !clients.contains_key(key));

        for (key, mut session) in removed {
            self.records.set(&key, None);
            if let Some(request) = session.client.release()
                && let Some(frame) = session.encode(&Transmit::Message(request))
            {
                info!(client = describe(&session.settings), "releasing its DHCP lease");
                self.releases.push_back((session.attachment.interface, frame));
            }
        }
    }

    /// Drops the DHCP sessions whose interface, MAC address or client identity has changed, or whose lease record
    /// another node has overwritten.
    fn stop_outdated_sessions(&mut self) {
        let clients = &self.inputs.config.network.dhcp;
        let attachments = &self.inputs.plan.dhcp;

        self.sessions.retain(|key, session| {
            let is_unchanged = attachments.get(key) == Some(&Ok(session.attachment))
                && clients[key].identity == session.settings.identity;
            // Each write of a record increments its serial.
            let is_overwritten =
                self.records.get(key).is_some_and(|record| record.serial > session.serial);
            is_unchanged && !is_overwritten
        });
    }

    /// Starts a session for each DHCP client that the plan runs on this host, unless it has one. Running sessions get
    /// their new settings.
    ///
    /// `may_be_outdated` says that the lease records may lack recent renewals, because the API server was unreachable.
    fn start_sessions(&mut self, may_be_outdated: bool) {
        for (key, client) in &self.inputs.config.network.dhcp {
            // An attachment is the interface and MAC address that the client uses. An `Err` says why it cannot run,
            // which `report_failures` reports.
            let Some(Ok(attachment)) = self.inputs.plan.dhcp.get(key) else { continue };
            let session = self.sessions.entry(key.clone()).or_insert_with(|| {
                let record = self.records.get(key);
                Session::new(client, *attachment, record, may_be_outdated, &self.inputs, now())
            });
            session.settings = Arc::clone(client);
        }
    }

    /// Logs and sends an event for each DHCP client that the plan cannot run, unless that error has been reported
    /// already: for this client, or for another with the same MAC address.
    fn report_failures(&mut self) {
        let clients = &self.inputs.config.network.dhcp;
        let attachments = &self.inputs.plan.dhcp;
        self.failures.retain(|key, _| matches!(attachments.get(key), Some(Err(_))));

        for (key, client) in clients {
            let Some(Err(error)) = attachments.get(key) else { continue };
            if self.failures.get(key) == Some(error) {
                continue;
            }

            let is_reported = self.failures.iter().any(|(other, other_error)| {
                other_error == error && clients[other].identity.mac == client.identity.mac
            });
            if !is_reported {
                report_problem(&self.events, client, "DHCPRefused", error);
            }
            self.failures.insert(key.clone(), error.clone());
        }
    }

    /// Advances all DHCP clients to the time `now`: sends the messages that are due, expires leases, reports errors and
    /// records lease changes. Returns when it must be called next.
    fn step(&mut self, now: Duration) -> Duration {
        self.renewals.advance(&mut self.sessions, now);
        self.send_due_messages(now);

        // A queued DHCP release is sent as soon as the rate limit allows.
        let mut wake_at =
            if self.releases.is_empty() { now + MAX_SLEEP } else { self.next_message_at };

        // Only a limited number of requests may await an answer at a time.
        let request_window = Window::count_unanswered(&self.sessions, now);
        for (key, session) in &mut self.sessions {
            session.client.expire(now);

            // Send an event for a new error, and record a changed lease for the other nodes.
            share_session_changes(key, session, &self.events, &mut self.records, now);

            // A client that is due but may not send must not set the wake-up time, or the task would spin.
            let due_at = session.client.due();
            let is_held_back = due_at <= now
                && (!request_window.has_room_for(session) || !may_send(&self.inputs, session));
            if !is_held_back {
                let send_at = due_at.max(self.next_message_at);
                wake_at = wake_at.min(send_at);
            }
        }

        // Without a shared store, forget the old records of clients that no longer run here.
        self.records.prune_local_records(|key| self.sessions.contains_key(key));
        self.close_idle_listener(now);
        wake_at
    }

    /// Sends the queued DHCP releases, and then the clients' packets that are due, until the rate limit is reached.
    fn send_due_messages(&mut self, now: Duration) {
        while self.next_message_at <= now {
            if let Some((interface, frame)) = self.releases.pop_front() {
                self.next_message_at = now + MESSAGE_INTERVAL;
                self.send(interface, &frame);
                continue;
            }

            let was_any_due = self.send_most_urgent_packet(now);
            if !was_any_due {
                break;
            }
        }
    }

    /// Closes the listener unless a client awaits a reply or is about to send.
    fn close_idle_listener(&mut self, now: Duration) {
        let needs_listener = self.sessions.values().any(|Session { client, .. }| {
            client.transaction().is_some() || client.due() < now + MAX_SLEEP
        });
        if !needs_listener {
            self.listener = None;
        }
    }

    /// Polls the most urgent DHCP client that is due and may send, and sends its packet. Returns false if there is no
    /// such client.
    fn send_most_urgent_packet(&mut self, now: Duration) -> bool {
        let unanswered_requests = Window::count_unanswered(&self.sessions, now);
        let ready = self.sessions.values_mut().filter(|session| {
            session.client.due() <= now
                && unanswered_requests.has_room_for(session)
                && may_send(&self.inputs, session)
        });
        // Clients that are still looking for a server come last. The others should finish their exchanges first, since
        // a server need not reserve the address that it has offered.
        let most_urgent =
            ready.min_by_key(|session| (session.client.is_selecting(), session.client.due()));
        let Some(session) = most_urgent else { return false };

        let transmit = session.client.poll(now);
        session.sent_at = Some(now);
        let Some(transmit) = transmit else { return true };

        // Only DHCP messages count towards the rate limit, not the probes that check whether an address is in use.
        if matches!(transmit, Transmit::Message(_)) {
            self.next_message_at = now + MESSAGE_INTERVAL;
        }
        if let Some(frame) = session.encode(&transmit) {
            let interface = session.attachment.interface;
            self.send(interface, &frame);
        }
        true
    }

    /// Sends an Ethernet frame on an interface, opening the sockets first if necessary. The listening socket is opened
    /// before sending, so that no reply is missed. Failures are only logged.
    fn send(&mut self, interface: u32, frame: &[u8]) {
        if self.listener.is_none() {
            self.listener = Listener::open().inspect_err(log_open_error).ok();
        }
        if self.sender.is_none() {
            self.sender = PacketSocket::open().inspect_err(log_open_error).ok();
        }

        if let Some(sender) = &mut self.sender
            && let Err(error) = sender.send(interface, frame)
        {
            debug!(interface, %error, "failed to send a DHCP frame");
        }
    }

    /// Passes a frame to the clients on `interface`, and answers an ARP or neighbour query for one of them. Returns
    /// whether a client may have changed state.
    fn receive(&mut self, frame: &[u8], interface: u32) -> bool {
        let Some(frame) = socket::parse(frame) else { return false };
        let config = &self.inputs.config;
        let now = now();

        let mut may_have_changed = false;
        let mut answer = None;
        for session in self.sessions.values_mut() {
            if session.attachment.interface != interface {
                continue;
            }
            may_have_changed |= session.receive(&frame, config, now);

            if let Some(queried_address) = frame.query
                && session.answers_for(queried_address, config)
                && may_send(&self.inputs, session)
            {
                // The answer is an ARP reply or a neighbour advertisement. That is the last frame of an announcement.
                answer = frames::announcement(session.attachment.mac, queried_address).pop();
            }
        }

        if let Some(answer) = answer {
            self.send(interface, &answer);
        }
        may_have_changed
    }

    /// The address of each recorded client; `None` until the records are known.
    ///
    /// For a client that runs on this host, the address comes from its session instead of its record. A record expires
    /// by the wall clock, so a jump of that clock could otherwise end a valid lease.
    fn bindings(&mut self) -> Option<DhcpBindings> {
        // Other nodes cannot record their renewals while the API server is unreachable.
        let records_may_lack_renewals = self.records.check_for_recent_api_outage();

        let mut bindings = DhcpBindings::new();
        for (key, record) in self.records.all()? {
            let mut binding = record.binding(records_may_lack_renewals);
            if let Some(session) = self.sessions.get(key) {
                binding.address = session.address();
            }
            bindings.insert(key.clone(), binding);
        }
        Some(bindings)
    }

    /// The indices of the interfaces that are still needed: by a running client, or to send a queued DHCP release.
    fn interfaces(&self) -> BTreeSet<u32> {
        let running = self.sessions.values().map(|session| session.attachment.interface);
        let releasing = self.releases.iter().map(|(interface, _)| *interface);
        running.chain(releasing).collect()
    }

    fn reports(&self) -> BTreeMap<String, Report> {
        let keys = self.inputs.config.network.dhcp.keys();
        keys.map(|key| (key.clone(), self.client_report(key))).collect()
    }

    /// The state of the DHCP client `key`, for the status.
    ///
    /// A client without a session on this host is `failed` if an error keeps it from running, and otherwise on
    /// `standby`. Its lease then comes from the shared record.
    fn client_report(&self, key: &str) -> Report {
        if let Some(session) = self.sessions.get(key) {
            return Report {
                state: session.client.state(),
                lease: session.client.lease().cloned(),
                error: session.describe_error().or_else(|| self.records.error(key)),
            };
        }

        let error = self.failures.get(key);
        let record = self.records.get(key).filter(|record| record.time_since_expiry().is_none());
        Report {
            state: if error.is_some() { "failed" } else { "standby" },
            lease: record.map(|record| record.lease(now())),
            error: error.cloned(),
        }
    }
}

/// Whether a DHCP session may send now. One that uses a VIP's macvlan may do so only while this host owns the VIP,
/// because any frame makes the switches direct that MAC address here.
///
/// Ownership is checked anew each time, since the process may have been paused after the last plan.
fn may_send(inputs: &Inputs, session: &Session) -> bool {
    match &session.settings.address {
        Some(vip) if inputs.config.vips.macvlan(vip).is_some() => (inputs.owns)(vip),
        _ => true,
    }
}

/// Waits for the task's first inputs. Returns `None` if their sender is dropped before that.
async fn wait_for_inputs(inputs: &mut watch::Receiver<Option<Inputs>>) -> Option<Inputs> {
    let first = inputs.wait_for(Option::is_some).await.ok()?;
    first.clone()
}

/// Reports a DHCP session's new error, if any, and records its lease under `key` if that has changed or its record is
/// missing.
fn share_session_changes(
    key: &str,
    session: &mut Session,
    events: &Events,
    records: &mut Records,
    now: Duration,
) {
    if let Some((reason, text)) = session.take_event() {
        report_problem(events, &session.settings, reason, &text);
    }

    let is_record_missing = records.get(key).is_none();
    if let Some(record) = session.take_lease_change(is_record_missing, now) {
        records.set(key, Some(record));
    }
}

fn log_open_error(error: &std::io::Error) {
    warn!(%error, "failed to open a packet socket for DHCP");
}

/// Logs a DHCP client's problem, and sends a warning event for each of its Services. The control plane's client has
/// none, so its event goes to the Node.
fn report_problem(events: &Events, client: &DhcpClient, reason: &'static str, text: &str) {
    warn!(client = describe(client), "{text}");

    let mut subjects = Vec::new();
    for (name, uid) in client.services.iter().cloned() {
        subjects.push(Subject::Service { name, uid });
    }
    if subjects.is_empty() {
        subjects.push(Subject::Node);
    }

    for about in subjects {
        events.tell(Event { about, warning: true, reason, action: "Lease", note: text.to_owned() });
    }
}
