//! Driver: VIPs as local addresses of the owner.
//!
//! Ours are told from other people's by two marks in the kernel's own records, so that a restart
//! after `kill -9` knows what is left over: a protocol number that says "kube-vip" and a metric that
//! says which instance, since two of them on one host are usual. What is there without the marks
//! belongs to somebody else and is never removed, unless it is a virtual IP that changes hands: another
//! program has left it then, and this host would answer for it beside the owner.

mod delta;
mod entry;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;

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

use self::entry::Entry;
use crate::host::memory::pack;
use crate::host::netlink::{NetlinkError, Requests};
use crate::instance::tag;
use crate::plan::HeldAddress;

/// An address that is not as it should be.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The kernel's list cannot be read.
    #[error(transparent)]
    List(#[from] NetlinkError),
    /// The interface is not there.
    #[error("cannot hold {} on {}: {cause}", wanted.address, wanted.interface)]
    Interface {
        /// What should be held.
        wanted: HeldAddress,
        /// The kernel's word.
        cause: io::Error,
    },
    /// Refused.
    #[error("cannot hold {} on {}: {cause}", wanted.address, wanted.interface)]
    Add {
        /// What should be held.
        wanted: HeldAddress,
        /// The kernel's word.
        cause: NetlinkError,
    },
    /// Taken, and not there a moment later.
    #[error("{} on {} was added and is gone again", wanted.address, wanted.interface)]
    Lost {
        /// What should be held.
        wanted: HeldAddress,
    },
    /// Refused.
    #[error("cannot remove {} from {}: {cause}", held.address, held.interface)]
    Remove {
        /// What should not be held any more.
        held: HeldAddress,
        /// The kernel's word.
        cause: NetlinkError,
    },
}

/// What was done, and everything that could not be: one failure does not stop the others.
#[derive(Debug, Default)]
pub struct Report {
    /// Held now, and not before.
    pub added: Vec<HeldAddress>,
    /// Held before, and not now.
    pub removed: Vec<HeldAddress>,
    /// Held already, by somebody else's doing.
    pub foreign: Vec<HeldAddress>,
    /// What is not as it should be.
    pub errors: Vec<AddressError>,
}

/// Seconds that an address stays without an agent, where it is to go by itself: longer than an agent
/// may hang before others take over, so that none loses it to a slow turn.
const LIFETIME: u32 = 15;
// The clock may have moved a second before the last build, and the kernel looks for what is over about once a second.
const _: () = assert!(LIFETIME + 3 <= EXPIRY);
/// With so many seconds left it is extended.
const EXTEND: u32 = 11;

/// So many requests are under way together: the kernel answers each at once, waiting for it takes longer.
const AT_ONCE: usize = 64;

/// Makes the wanted addresses local ones.
pub struct Addresses {
    tag: u32,
    /// They go by themselves, unless they are built again.
    limited: bool,
    /// Those on `lo` have global scope.
    global_scope: bool,
    /// Added by this process, by interface index and address, and whether the kernel kept the
    /// marks: old ones do not, and any change by others strips them.
    added: BTreeMap<(u32, IpAddr), bool>,
    /// Wanted, but here before us: said once.
    foreign: BTreeSet<HeldAddress>,
    /// Told whenever some of them are done: the kernel takes seconds for thousands.
    progress: watch::Sender<Instant>,
    /// The signal by which this process is told to end, once it is.
    told: watch::Receiver<Option<SignalKind>>,
    /// Which addresses on which interfaces change hands.
    moving: Moving,
}

/// Whether an address on an interface is a virtual IP that goes from host to host.
pub type Moving = Box<dyn Fn(&str, &IpAddr) -> bool + Send + Sync>;

impl Addresses {
    /// For one of possibly several instances on this host; a restart must give the same name.
    pub fn new(instance: &str) -> Self {
        Self {
            tag: tag(instance),
            limited: false,
            global_scope: false,
            added: BTreeMap::new(),
            foreign: BTreeSet::new(),
            progress: watch::Sender::new(Instant::now()),
            told: watch::channel(None).1,
            moving: Box::new(|_, _| false),
        }
    }

    /// Has this told whenever a part of something long is done.
    pub fn set_progress(&mut self, progress: watch::Sender<Instant>) {
        self.progress = progress;
    }

    /// Adds nothing more once this process is told to end: for thousands that would take seconds.
    pub fn end_with(&mut self, told: watch::Receiver<Option<SignalKind>>) {
        self.told = told;
    }

    /// Says which addresses change hands. One that another program has left here is taken over.
    pub fn take_over(&mut self, moving: Moving) {
        self.moving = moving;
    }

    /// Whether the kernel is to take them away some seconds after the last [`Addresses::build`]. Nobody else would do
    /// so after a crash, and the host could not reach the next owner: its servers' answers to that one, which
    /// translates in the VIP's name for a host without agent, would stay on the host.
    pub fn limit(&mut self, limited: bool) {
        self.limited = limited;
    }

    /// Whether addresses on `lo` get global scope, as daemons need that announce connected routes.
    pub fn set_global_scope(&mut self, global: bool) {
        self.global_scope = global;
    }

    /// Whether they have to be extended.
    pub fn are_limited(&self) -> bool {
        self.limited
    }

    /// Adds what is missing and repairs what is ours but not as we made it.
    pub async fn build(&mut self, desired: &CowSet<HeldAddress>) -> Report {
        let mut report = Report::default();
        if let Err(error) = self.try_build(desired, &mut report).await {
            report.errors.push(error.into());
        }
        report
    }

    /// Removes what is ours and not wanted, from whatever interface.
    pub async fn retire(&mut self, desired: &CowSet<HeldAddress>) -> Report {
        let mut report = Report::default();
        if let Err(error) = self.try_retire(desired, &mut report).await {
            report.errors.push(error.into());
        }
        report
    }

    /// Removes everything that is ours, at the end.
    pub async fn clear(&mut self) -> Report {
        for HeldAddress { interface, address } in &self.foreign {
            info!(%address, %interface, "left in place: it was here before");
        }
        self.retire(&CowSet::new()).await
    }

    async fn try_build(
        &mut self,
        desired: &CowSet<HeldAddress>,
        report: &mut Report,
    ) -> Result<(), NetlinkError> {
        let requests = Requests::open()?;
        let entries = list(&requests).await?;
        let places = by_place(&entries);
        let leading = self.leading(&entries);
        let (mut missing, mut interfaces) = (Vec::new(), BTreeMap::new());
        for wanted in desired.iter() {
            let name = wanted.interface.as_str();
            let index = match *interfaces.entry(name).or_insert_with(|| if_nametoindex(name)) {
                Ok(index) => index,
                Err(errno) => {
                    let (wanted, cause) = (wanted.clone(), errno.into());
                    report.errors.push(AddressError::Interface { wanted, cause });
                    continue;
                }
            };
            let found = places.get(&(index, wanted.address));
            let flags = match found {
                Some(entry) if self.is_left(name, entry) => {
                    info!(address = %wanted.address, interface = name, "left by another program: taken over");
                    NLM_F_CREATE | NLM_F_REPLACE
                }
                Some(entry) if !self.owns(entry) => {
                    self.note_foreign(wanted, report);
                    continue;
                }
                Some(entry) if self.is_as_made(entry) && !leading.contains(&index) => continue,
                Some(_) => NLM_F_CREATE | NLM_F_REPLACE,
                None => NLM_F_CREATE | NLM_F_EXCL,
            };
            missing.push((wanted, index, flags));
        }
        let mut changed = Vec::new();
        for some in missing.chunks(AT_ONCE) {
            if self.told.borrow().is_some() {
                break;
            }
            let added = some.iter().map(|(wanted, index, flags)| async {
                if wanted.address.is_ipv4()
                    && leading.contains(index)
                    && let Some(entry) = places.get(&(*index, wanted.address))
                {
                    // The kernel puts a new one behind the others.
                    let message = RouteNetlinkMessage::DelAddress(entry.message().clone());
                    let _ = requests.change("move an address", message, 0).await;
                }
                (*wanted, *index, self.add(&requests, wanted, *index, *flags).await)
            });
            for (wanted, index, result) in join_all(added).await {
                match result {
                    Ok(()) => changed.push((wanted, index)),
                    // Somebody was faster; the next call finds out who.
                    Err(error) if error.errno() == Some(libc::EEXIST) => {}
                    Err(cause) => {
                        report.errors.push(AddressError::Add { wanted: wanted.clone(), cause });
                    }
                }
            }
            self.progress.send_replace(Instant::now());
        }
        self.foreign.retain(|address| desired.contains(address));
        if !changed.is_empty() {
            self.verify(&list(&requests).await?, changed, report);
        }
        Ok(())
    }

    /// Reads back what was added.
    fn verify(
        &mut self,
        entries: &[Entry],
        changed: Vec<(&HeldAddress, u32)>,
        report: &mut Report,
    ) {
        let places = by_place(entries);
        let are_most = 2 * changed.len() > self.added.len();
        for (wanted, index) in changed {
            let Some(entry) = places.get(&(index, wanted.address)) else {
                report.errors.push(AddressError::Lost { wanted: wanted.clone() });
                continue;
            };
            self.added.insert((index, wanted.address), entry.is_marked(self.tag));
            self.foreign.remove(wanted);
            report.added.push(wanted.clone());
        }
        if are_most {
            pack(&mut self.added);
        }
    }

    async fn try_retire(
        &mut self,
        desired: &CowSet<HeldAddress>,
        report: &mut Report,
    ) -> Result<(), NetlinkError> {
        let requests = Requests::open()?;
        let entries = list(&requests).await?;
        let places = by_place(&entries);
        self.added.retain(|place, _| places.contains_key(place));
        // To ask for a name takes three system calls.
        let (mut names, mut gone) = (BTreeMap::new(), Vec::new());
        for entry in entries.iter().filter(|entry| self.owns(entry) || entry.is_unmarked_host()) {
            let name = names.entry(entry.index()).or_insert_with_key(|it| if_indextoname(*it));
            // An interface that is gone took its addresses along.
            let Ok(name) = name else { continue };
            let name = name.to_string_lossy();
            let is_left = self.is_left(&name, entry);
            let held = HeldAddress { interface: (&*name).into(), address: entry.address() };
            if desired.contains(&held) || !is_left && !self.owns(entry) {
                continue;
            }
            if is_left {
                let HeldAddress { address, interface } = &held;
                warn!(%address, %interface, "left by another program: removed, since this host does not own it");
            }
            gone.push((entry, held));
        }
        for some in gone.chunks(AT_ONCE) {
            let removed = some.iter().map(|(entry, held)| async {
                let action = format!("remove {} from {}", held.address, held.interface);
                let message = RouteNetlinkMessage::DelAddress(entry.message().clone());
                requests.change(&action, message, 0).await
            });
            for ((entry, held), result) in some.iter().zip(join_all(removed).await) {
                let held = held.clone();
                match result {
                    Ok(()) => {
                        self.added.remove(&(entry.index(), held.address));
                        report.removed.push(held);
                    }
                    Err(error) if is_gone(&error) => {}
                    Err(cause) => report.errors.push(AddressError::Remove { held, cause }),
                }
            }
            self.progress.send_replace(Instant::now());
        }
        Ok(())
    }

    /// Ours by its marks, or because we added it and nobody has put marks of their own on it.
    fn owns(&self, entry: &Entry) -> bool {
        let added = || self.added.contains_key(&(entry.index(), entry.address()));
        entry.is_marked(self.tag) || !entry.has_marks() && added()
    }

    /// Whether it is a virtual IP that another program has put there, which is not at work here any more.
    fn is_left(&self, interface: &str, entry: &Entry) -> bool {
        entry.is_unmarked_host() && !self.owns(entry) && (self.moving)(interface, &entry.address())
    }

    /// Interfaces whose first IPv4 address is one of ours, though they have one of their own: kubelets and network
    /// plugins take the first for the node's.
    fn leading(&self, entries: &[Entry]) -> BTreeSet<u32> {
        let mut first = BTreeMap::new();
        let mut leading = BTreeSet::new();
        for entry in entries.iter().filter(|entry| entry.address().is_ipv4()) {
            let is_ours = *first.entry(entry.index()).or_insert_with(|| self.owns(entry));
            if is_ours && !entry.is_host() {
                leading.insert(entry.index());
            }
        }
        leading
    }

    fn is_as_made(&self, entry: &Entry) -> bool {
        let marks_kept = self.added.get(&(entry.index(), entry.address())) == Some(&true);
        let lasts = match entry.valid() {
            u32::MAX => !self.limited,
            left => self.limited && left > EXTEND,
        };
        entry.is_usable() && lasts && (entry.is_marked(self.tag) || !marks_kept)
    }

    async fn add(
        &self,
        requests: &Requests,
        wanted: &HeldAddress,
        index: u32,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        let valid = if self.limited { LIFETIME } else { u32::MAX };
        let mut message = entry::message(index, wanted.address, self.tag, valid);
        if !self.global_scope {
            entry::confine(&mut message);
        }
        let action = format!("add {} to {}", wanted.address, wanted.interface);
        requests.change(&action, RouteNetlinkMessage::NewAddress(message), flags).await
    }

    fn note_foreign(&mut self, wanted: &HeldAddress, report: &mut Report) {
        report.foreign.push(wanted.clone());
        if self.foreign.insert(wanted.clone()) {
            let HeldAddress { interface, address } = wanted;
            warn!(%address, %interface, "the address is there already and not ours: it will stay when this host does not own it any more");
        }
    }
}

/// Addresses that are there, by interface index and address. One may be there with several prefix lengths: then
/// it is the first.
type Places<'a> = HashMap<(u32, IpAddr), &'a Entry>;

fn by_place(entries: &[Entry]) -> Places<'_> {
    let places = entries.iter().rev().map(|entry| ((entry.index(), entry.address()), entry));
    places.collect()
}

async fn list(requests: &Requests) -> Result<Vec<Entry>, NetlinkError> {
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let answers = requests.dump("list the addresses", query).await?;
    let entries = answers.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewAddress(message) => Entry::read(message),
        _ => None,
    });
    Ok(entries.collect())
}

fn is_gone(error: &NetlinkError) -> bool {
    matches!(error.errno(), Some(libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO))
}

#[cfg(test)]
mod tests;
