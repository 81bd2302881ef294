//! Configures VIPs as local addresses on their owner.
//!
//! Our addresses carry two marks, so that an agent recognises them after `kill -9`: a protocol number for kube-vip,
//! and a metric for the instance, since hosts often run two. Unmarked addresses are never removed, except for a
//! floating VIP that another program left behind: this host would answer for it as well as the owner.

mod delta;
mod entry;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use kube_vip_base::CowSet;
use kube_vip_common::clock::EXPIRY;
use nix::net::if_::{if_indextoname, if_nametoindex};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::AddressMessage;
use tokio::signal::unix::SignalKind;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use self::entry::{Entry, INFINITE_LIFETIME};
use crate::instance::tag;
use crate::linux::beat;
use crate::linux::memory::pack;
use crate::linux::netlink::{NetlinkError, Requests};
use crate::plan::HeldAddress;

/// A failure to list, add or remove an address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error(transparent)]
    List(#[from] NetlinkError),
    /// The interface does not exist.
    #[error("failed to configure {} on {}: {cause}", wanted.address, wanted.interface)]
    Interface { wanted: HeldAddress, cause: io::Error },
    #[error("failed to configure {} on {}: {cause}", wanted.address, wanted.interface)]
    Add { wanted: HeldAddress, cause: NetlinkError },
    #[error("{} on {} disappeared right after it was added", wanted.address, wanted.interface)]
    Lost { wanted: HeldAddress },
    #[error("failed to remove {} from {}: {cause}", held.address, held.interface)]
    Remove { held: HeldAddress, cause: NetlinkError },
}

/// The address changes and errors of one call. A failed address does not stop the others.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub added: Vec<HeldAddress>,
    pub removed: Vec<HeldAddress>,
    /// Desired addresses that another program had already configured.
    pub foreign: Vec<HeldAddress>,
    pub errors: Vec<AddressError>,
}

/// The lifetime of an expiring address, in seconds. It exceeds the watchdog's timeout, so that a slow reconciliation
/// does not lose the address.
const LIFETIME: u32 = 15;
// The margin allows for a second between the clock update and the build, and for the kernel's expiry timer, which
// runs about once a second.
const _: () = assert!(LIFETIME + 3 <= EXPIRY);
/// An address is refreshed when this many seconds of its lifetime remain.
const REFRESH_THRESHOLD: u32 = 11;

/// Netlink requests in flight. Awaiting a reply takes longer than the kernel needs to handle the request.
const BATCH_SIZE: usize = 64;

/// A netlink request that removes an address needs no `NLM_F_*` flags of its own.
const NO_FLAGS: u16 = 0;

/// Reconciles the host's addresses with the desired VIPs.
pub(crate) struct Addresses {
    tag: u32,
    /// Addresses expire unless `build` refreshes them.
    expires: bool,
    /// No lifetime needs to be extended before then.
    next_refresh: Instant,
    /// Addresses on `lo` get global scope.
    global_scope: bool,
    /// The addresses that this process added, by ifindex and address.
    own_addresses: BTreeMap<(u32, IpAddr), OwnAddress>,
    /// Desired addresses that another program configured, remembered to warn only once.
    foreign: BTreeSet<HeldAddress>,
    /// Updated after each batch, because thousands of addresses take seconds.
    progress: watch::Sender<Instant>,
    /// The shutdown signal, once received.
    shutdown: watch::Receiver<Option<SignalKind>>,
    /// Identifies floating VIPs.
    is_floating: FloatingVipFilter,
}

/// What this process remembers of an address that it has added.
struct OwnAddress {
    /// Whether the kernel stored our marks. Old kernels do not, and a later change by another program strips them.
    kernel_kept_marks: bool,
}

/// Returns whether an address on an interface is a VIP that moves between hosts.
pub(crate) type FloatingVipFilter = Box<dyn Fn(&str, &IpAddr) -> bool + Send + Sync>;

impl Addresses {
    /// Creates the manager of this host's VIP addresses.
    ///
    /// The addresses are tagged with a number derived from `instance`, which tells several agents on one host apart. So
    /// it must stay the same across restarts.
    pub(crate) fn new(instance: &str) -> Self {
        // Without a sender, no shutdown is ever signalled. `end_with` sets the real channel.
        let (_, shutdown) = watch::channel(None);
        Self {
            tag: tag(instance),
            expires: false,
            next_refresh: Instant::now(),
            global_scope: false,
            own_addresses: BTreeMap::new(),
            foreign: BTreeSet::new(),
            // This gets the time of each finished batch of changes, to show that the agent is not stuck.
            progress: watch::Sender::new(Instant::now()),
            shutdown,
            // Until `take_over` sets a real filter, no address of another program counts as a leftover VIP.
            is_floating: Box::new(|_interface, _address| false),
        }
    }

    /// Sets the channel that is updated after each batch of changes.
    pub(crate) fn set_progress(&mut self, progress: watch::Sender<Instant>) {
        self.progress = progress;
    }

    /// Sets the channel that signals the agent's shutdown. Once it does, no further addresses are added, because adding
    /// thousands of them would take seconds.
    pub(crate) fn end_with(&mut self, shutdown: watch::Receiver<Option<SignalKind>>) {
        self.shutdown = shutdown;
    }

    /// Makes later calls take over the VIPs that another program has left on this host, by adopting or removing them.
    ///
    /// `is_floating` tells which addresses are VIPs that move between hosts. Only those are taken over.
    pub(crate) fn take_over(&mut self, is_floating: FloatingVipFilter) {
        self.is_floating = is_floating;
    }

    /// Sets whether addresses have a limited lifetime, and so expire a few seconds after the last [`Addresses::build`].
    ///
    /// Without that, a crash leaves the VIP configured on this host. The next owner uses the VIP as its NAT source, so
    /// replies from this host's backends would never reach it.
    pub(crate) fn limit(&mut self, should_expire: bool) {
        self.expires = should_expire;
        self.next_refresh = Instant::now();
    }

    /// Sets whether addresses on `lo` get global scope, which routing daemons need to redistribute them.
    pub(crate) fn set_global_scope(&mut self, global: bool) {
        self.global_scope = global;
    }

    /// Whether addresses have a limited lifetime, and so need periodic refreshing.
    pub(crate) fn are_limited(&self) -> bool {
        self.expires
    }

    /// Adds missing addresses, and repairs ours if their attributes have changed.
    pub(crate) async fn build(&mut self, desired: &CowSet<HeldAddress>) -> Report {
        let mut report = Report::default();
        if let Err(error) = self.add_or_renew(desired, &mut report).await {
            report.errors.push(error.into());
        }
        report
    }

    /// Extends the lifetimes of expiring addresses if that is due, and returns the errors. Missing `desired` addresses
    /// are added at the same time.
    ///
    /// After a success, the next refresh is due when the shortest lifetime falls to [`REFRESH_THRESHOLD`]. After a
    /// failure it stays due, so the next call tries again.
    pub(crate) async fn refresh(&mut self, desired: &CowSet<HeldAddress>) -> Vec<AddressError> {
        let start = Instant::now();
        if !self.expires || desired.is_empty() || start < self.next_refresh {
            return Vec::new();
        }

        let mut report = Report::default();
        match self.add_or_renew(desired, &mut report).await {
            Ok(shortest_lifetime) if report.errors.is_empty() => {
                let spare_seconds = shortest_lifetime.saturating_sub(REFRESH_THRESHOLD);
                // This function runs only at the ticks of the agent's timer. Counting from the last tick makes the
                // refresh due on a tick. If it were due just after one, it would run a whole tick late.
                let last_tick = beat::floor(start);
                self.next_refresh = last_tick + Duration::from_secs(spare_seconds.into());
            }
            Ok(_) => {}
            Err(error) => report.errors.push(error.into()),
        }
        report.errors
    }

    /// Removes our addresses that are no longer desired, from all interfaces.
    pub(crate) async fn retire(&mut self, desired: &CowSet<HeldAddress>) -> Report {
        self.retain(|held| desired.contains(held)).await
    }

    /// Removes our addresses that `is_kept` rejects, including those of an earlier agent.
    pub(crate) async fn retain(&mut self, is_kept: impl Fn(&HeldAddress) -> bool) -> Report {
        let mut report = Report::default();
        if let Err(error) = self.try_retain(is_kept, &mut report).await {
            report.errors.push(error.into());
        }
        report
    }

    /// Removes all our addresses at shutdown.
    pub(crate) async fn clear(&mut self) -> Report {
        for HeldAddress { interface, address } in &self.foreign {
            info!(%address, %interface, "keeping an address that kube-vip did not add");
        }

        let addresses_to_keep = CowSet::new();
        self.retire(&addresses_to_keep).await
    }

    /// Adds or repairs the `desired` addresses, and reads them back from the kernel. The outcome for each goes into
    /// `report`.
    ///
    /// Returns the shortest remaining lifetime of our unchanged addresses in seconds, at most [`LIFETIME`].
    async fn add_or_renew(
        &mut self,
        desired: &CowSet<HeldAddress>,
        report: &mut Report,
    ) -> Result<u32, NetlinkError> {
        let requests = Requests::open()?;
        let entries = list(&requests).await?;
        let present = entries_by_ifindex_and_ip(&entries);
        // The kubelet takes an interface's first address for the node's. A VIP in that place must be added again.
        let misordered_interfaces = self.interfaces_with_vip_first(&entries);
        let (additions, shortest_lifetime) =
            self.find_additions(desired, &present, &misordered_interfaces, report);

        let added = self.add_all(&requests, &additions, report).await;
        // `foreign` remembers the desired addresses that another program has configured. Drop the outdated ones.
        self.foreign.retain(|address| desired.contains(address));
        if !added.is_empty() {
            let entries_afterwards = list(&requests).await?;
            self.confirm_added(&entries_afterwards, added, report);
        }
        Ok(shortest_lifetime)
    }

    /// Compares the `desired` addresses with those that are `present` in the kernel. Returns the addresses to add or
    /// replace. Also returns the shortest remaining lifetime, in seconds, among our addresses that stay as they are.
    ///
    /// Missing interfaces, and addresses that belong to another program, go into `report`.
    ///
    /// `misordered_interfaces` list a VIP first, which the kubelet would take for the node's own address. Their VIPs
    /// are replaced even if they are up to date, which moves them to the end.
    fn find_additions<'a>(
        &mut self,
        desired: &'a CowSet<HeldAddress>,
        present: &AddressIndex<'a>,
        misordered_interfaces: &BTreeSet<u32>,
        report: &mut Report,
    ) -> (Vec<Addition<'a>>, u32) {
        let mut additions = Vec::new();
        let mut shortest_lifetime = LIFETIME;
        let mut index_cache = BTreeMap::new();

        for wanted in desired.iter() {
            let name = wanted.interface.as_str();
            let index = match *index_cache.entry(name).or_insert_with(|| if_nametoindex(name)) {
                Ok(index) => index,
                Err(errno) => {
                    let cause = errno.into();
                    report.errors.push(AddressError::Interface { wanted: wanted.clone(), cause });
                    continue;
                }
            };

            let Some(&existing) = present.get(&(index, wanted.address)) else {
                additions.push(Addition::create(wanted, index));
                continue;
            };

            let is_vip_first = misordered_interfaces.contains(&index);
            if self.is_orphaned_vip(name, existing) {
                info!(address = %wanted.address, interface = name, "adopted a VIP left by another program");
                additions.push(Addition::replace(wanted, existing, is_vip_first));
            } else if !self.owns(existing) {
                self.record_foreign(wanted, report);
            } else if self.is_up_to_date(existing) && !is_vip_first {
                shortest_lifetime = shortest_lifetime.min(existing.valid_lifetime());
            } else {
                additions.push(Addition::replace(wanted, existing, is_vip_first));
            }
        }
        (additions, shortest_lifetime)
    }

    /// Adds the addresses in batches, until a shutdown signal arrives. Returns the added addresses, each with its
    /// ifindex, and puts the failures into `report`.
    async fn add_all<'a>(
        &self,
        requests: &Requests,
        additions: &[Addition<'a>],
        report: &mut Report,
    ) -> Vec<(&'a HeldAddress, u32)> {
        let mut added = Vec::new();
        for batch in additions.chunks(BATCH_SIZE) {
            if self.shutdown.borrow().is_some() {
                break;
            }

            let pending = batch.iter().map(|addition| self.apply_addition(requests, addition));
            let results = join_all(pending).await;

            for (&Addition { wanted, index, .. }, result) in batch.iter().zip(results) {
                match result {
                    Ok(()) => added.push((wanted, index)),
                    // Another process added it first. The next reconciliation finds out whose address it is.
                    Err(error) if error.errno() == Some(libc::EEXIST) => {}
                    Err(cause) => {
                        report.errors.push(AddressError::Add { wanted: wanted.clone(), cause });
                    }
                }
            }
            self.progress.send_replace(Instant::now());
        }
        added
    }

    /// Adds or replaces one address. A VIP that is listed before the interface's own address is deleted first, so that
    /// adding it again moves it behind that address.
    async fn apply_addition(
        &self,
        requests: &Requests,
        addition: &Addition<'_>,
    ) -> Result<(), NetlinkError> {
        if let Some(entry) = addition.misplaced {
            let message = RouteNetlinkMessage::DelAddress(entry.message().clone());
            let _ = requests.change("move an address", message, NO_FLAGS).await;
        }
        self.add(requests, addition.wanted, addition.index, addition.flags).await
    }

    /// Checks that the `added` addresses, each given with its ifindex, appear in the fresh dump `entries`, and reports
    /// each as added or lost.
    ///
    /// Those that appear are remembered as ours, along with whether the kernel has kept the marks (a metric and a
    /// protocol number) that identify them.
    fn confirm_added(
        &mut self,
        entries: &[Entry],
        added: Vec<(&HeldAddress, u32)>,
        report: &mut Report,
    ) {
        let present = entries_by_ifindex_and_ip(entries);
        let is_bulk_change = added.len() > self.own_addresses.len() / 2;

        for (wanted, index) in added {
            let Some(entry) = present.get(&(index, wanted.address)) else {
                report.errors.push(AddressError::Lost { wanted: wanted.clone() });
                continue;
            };

            let kernel_kept_marks = entry.is_marked(self.tag);
            self.own_addresses.insert((index, wanted.address), OwnAddress { kernel_kept_marks });
            self.foreign.remove(wanted);
            report.added.push(wanted.clone());
        }

        // Inserting many keys in order leaves the nodes of a B-tree half empty, so rebuild it to save memory.
        if is_bulk_change {
            pack(&mut self.own_addresses);
        }
    }

    /// Removes the addresses that `is_kept` rejects, if they are ours or VIPs that another program has left behind.
    async fn try_retain(
        &mut self,
        is_kept: impl Fn(&HeldAddress) -> bool,
        report: &mut Report,
    ) -> Result<(), NetlinkError> {
        let requests = Requests::open()?;
        let entries = list(&requests).await?;

        // Forget our addresses that the kernel no longer has.
        let present = entries_by_ifindex_and_ip(&entries);
        self.own_addresses.retain(|key, _| present.contains_key(key));

        let unwanted = self.find_unwanted(&entries, is_kept);
        self.remove_all(&requests, &unwanted, report).await;
        Ok(())
    }

    /// Selects the kernel's addresses to remove: those that `is_kept` rejects, if they are ours or VIPs that another
    /// program has left behind. It warns about each of the latter.
    fn find_unwanted<'a>(
        &self,
        entries: &'a [Entry],
        is_kept: impl Fn(&HeldAddress) -> bool,
    ) -> Vec<(&'a Entry, HeldAddress)> {
        // Interface names are cached, because each lookup takes three system calls.
        let mut name_cache = BTreeMap::new();
        let mut unwanted = Vec::new();

        for entry in entries {
            let is_ours = self.owns(entry);
            // This cheap test saves looking up the interface's name. A VIP that another program has left behind is a
            // /32 or /128 without a metric or protocol.
            let may_be_orphaned_vip = entry.is_unmarked_host_prefix();
            if !is_ours && !may_be_orphaned_vip {
                continue;
            }

            let index = entry.index();
            let Ok(name) = name_cache.entry(index).or_insert_with(|| if_indextoname(index)) else {
                // The interface was deleted, and its addresses with it.
                continue;
            };
            let name = name.to_string_lossy();

            let is_orphaned_vip = self.is_orphaned_vip(&name, entry);
            let held = HeldAddress { interface: (&*name).into(), address: entry.address() };
            let is_removable = is_ours || is_orphaned_vip;
            if is_kept(&held) || !is_removable {
                continue;
            }

            if is_orphaned_vip {
                let HeldAddress { address, interface } = &held;
                warn!(%address, %interface, "removing a VIP left by another program, because this host does not own it");
            }
            unwanted.push((entry, held));
        }
        unwanted
    }

    /// Removes the addresses in batches, and puts the results into `report`. An address that is already gone is no
    /// error.
    async fn remove_all(
        &mut self,
        requests: &Requests,
        unwanted: &[(&Entry, HeldAddress)],
        report: &mut Report,
    ) {
        for batch in unwanted.chunks(BATCH_SIZE) {
            let pending = batch.iter().map(|(entry, held)| remove(requests, entry, held));
            let results = join_all(pending).await;

            for ((entry, held), result) in batch.iter().zip(results) {
                let held = held.clone();
                match result {
                    Ok(()) => {
                        self.own_addresses.remove(&(entry.index(), held.address));
                        report.removed.push(held);
                    }
                    Err(error) if is_gone(&error) => {}
                    Err(cause) => report.errors.push(AddressError::Remove { held, cause }),
                }
            }
            self.progress.send_replace(Instant::now());
        }
    }

    /// Whether kube-vip has added this address, and so may change or remove it.
    ///
    /// Our addresses are marked with a metric and a protocol number. Old kernels discard those marks, so an unmarked
    /// address also counts if this process remembers adding it.
    fn owns(&self, entry: &Entry) -> bool {
        let key = (entry.index(), entry.address());
        entry.is_marked(self.tag)
            || (!entry.has_metric_or_protocol() && self.own_addresses.contains_key(&key))
    }

    /// Whether the address is a VIP that another program has left behind.
    ///
    /// It must be a /32 or /128 without a metric or protocol number, and one of the VIPs that move between hosts.
    fn is_orphaned_vip(&self, interface: &str, entry: &Entry) -> bool {
        entry.is_unmarked_host_prefix()
            && !self.owns(entry)
            && (self.is_floating)(interface, &entry.address())
    }

    /// The interfaces on which one of our VIPs precedes the node's own IPv4 address. The kubelet and CNI plugins
    /// treat the first address as the node's.
    fn interfaces_with_vip_first(&self, entries: &[Entry]) -> BTreeSet<u32> {
        let mut starts_with_vip_by_interface = BTreeMap::new();
        let mut interfaces = BTreeSet::new();
        for listed in entries.iter().filter(|listed| listed.address().is_ipv4()) {
            // The dump lists each interface's addresses in order, so the first one seen decides.
            let interface = listed.index();
            let starts_with_vip =
                *starts_with_vip_by_interface.entry(interface).or_insert_with(|| self.owns(listed));
            // VIPs are /32, whereas the node's own address has its subnet's prefix length.
            let is_node_address = !listed.is_host_prefix();
            if starts_with_vip && is_node_address {
                interfaces.insert(interface);
            }
        }
        interfaces
    }

    /// Whether one of our addresses needs no rewrite: its flags and lifetime are as intended, and it still has the
    /// marks (a metric and a protocol number) that identify it as ours.
    fn is_up_to_date(&self, entry: &Entry) -> bool {
        // An old kernel never stores the marks, so they count as lost only if they were there after the add.
        let own = self.own_addresses.get(&(entry.index(), entry.address()));
        let had_marks = own.is_some_and(|own| own.kernel_kept_marks);
        let has_lost_marks = had_marks && !entry.is_marked(self.tag);

        let has_right_lifetime = match entry.valid_lifetime() {
            INFINITE_LIFETIME => !self.expires,
            seconds_left => self.expires && seconds_left > REFRESH_THRESHOLD,
        };
        entry.has_intended_flags() && has_right_lifetime && !has_lost_marks
    }

    /// Asks the kernel to add a VIP to the interface `index`. `flags` are the `NLM_F_*` flags of the netlink request.
    async fn add(
        &self,
        requests: &Requests,
        wanted: &HeldAddress,
        index: u32,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        let lifetime = if self.expires { LIFETIME } else { INFINITE_LIFETIME };
        let mut message = entry::message(index, wanted.address, self.tag, lifetime);
        if !self.global_scope {
            entry::set_host_scope_on_loopback(&mut message);
        }
        let action = format!("add {} to {}", wanted.address, wanted.interface);
        requests.change(&action, RouteNetlinkMessage::NewAddress(message), flags).await
    }

    /// Reports that another program has already configured a desired address, and warns about it the first time.
    fn record_foreign(&mut self, wanted: &HeldAddress, report: &mut Report) {
        report.foreign.push(wanted.clone());
        if self.foreign.insert(wanted.clone()) {
            let HeldAddress { interface, address } = wanted;
            warn!(%address, %interface, "the VIP is already configured by another program; it will not be removed when \
             this host loses ownership");
        }
    }
}

/// An address to add or replace.
struct Addition<'a> {
    wanted: &'a HeldAddress,
    index: u32,
    /// The flags of the netlink request.
    flags: u16,
    /// The existing address, if it precedes the interface's own and must be deleted first.
    misplaced: Option<&'a Entry>,
}

impl<'a> Addition<'a> {
    /// The addition of an address that the interface `index` does not have yet.
    fn create(wanted: &'a HeldAddress, index: u32) -> Self {
        Self { wanted, index, flags: NLM_F_CREATE | NLM_F_EXCL, misplaced: None }
    }

    /// The replacement of an `existing` address.
    ///
    /// `is_vip_first` means that the interface lists a VIP before the node's own address. The kubelet would use that
    /// VIP as the node's IP. An IPv4 VIP is then deleted and added again, which moves it to the end.
    fn replace(wanted: &'a HeldAddress, existing: &'a Entry, is_vip_first: bool) -> Self {
        let is_misplaced = is_vip_first && wanted.address.is_ipv4();
        Self {
            wanted,
            index: existing.index(),
            flags: NLM_F_CREATE | NLM_F_REPLACE,
            misplaced: is_misplaced.then_some(existing),
        }
    }
}

/// Addresses by ifindex and IP. If an IP has several prefix lengths, the first entry wins.
type AddressIndex<'a> = HashMap<(u32, IpAddr), &'a Entry>;

/// Builds a lookup table of the kernel's addresses. If an IP has several prefix lengths, its first entry wins.
fn entries_by_ifindex_and_ip(entries: &[Entry]) -> AddressIndex<'_> {
    // A later insertion replaces an earlier one, so insert in reverse.
    entries.iter().rev().map(|entry| ((entry.index(), entry.address()), entry)).collect()
}

/// Lists the IP addresses of all interfaces.
async fn list(requests: &Requests) -> Result<Vec<Entry>, NetlinkError> {
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let answers = requests.dump("list the addresses", query).await?;
    let entries = answers.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewAddress(message) => Entry::read(message),
        _ => None,
    });
    Ok(entries.collect())
}

/// Asks the kernel to remove the address `entry`. `held` names it in the error message.
async fn remove(
    requests: &Requests,
    entry: &Entry,
    held: &HeldAddress,
) -> Result<(), NetlinkError> {
    let action = format!("remove {} from {}", held.address, held.interface);
    let message = RouteNetlinkMessage::DelAddress(entry.message().clone());
    requests.change(&action, message, NO_FLAGS).await
}

fn is_gone(error: &NetlinkError) -> bool {
    matches!(error.errno(), Some(libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO))
}

#[cfg(test)]
mod tests;
