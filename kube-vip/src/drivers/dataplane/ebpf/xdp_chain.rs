//! Chains the XDP programs of several instances. An interface accepts only one, so each program tail-calls the next
//! through `NEXT` for packets that it does not handle.
//!
//! ```text
//! eth0 ──link──> PROGRAM of "control-plane" ──NEXT[2]──> PROGRAM of "services" ──> the kernel
//! ```
//!
//! The chain is pinned, so it works without running agents. A departing instance hands its position to its successor.
//! Changes require the lock on the instances' parent directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::net::if_::{Interface, if_nameindex};

use super::pins::{self, Pins};
use super::sys::{self, SysError};

/// The map from ifindex to the next program in the chain.
const NEXT: &str = "NEXT";

/// The pin through which other instances find the XDP program. It exists only if the program supports tail calls.
pub(crate) const PROGRAM: &str = "PROGRAM";

/// A failure to modify an XDP chain.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChainError {
    #[error("failed to access {path}")]
    Pins { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Sys(#[from] SysError),
}

impl ChainError {
    fn pins(path: &Path, source: io::Error) -> Self {
        Self::Pins { path: path.to_owned(), source }
    }
}

/// An instance's position on an interface: attached by its own link, or chained behind another instance.
#[derive(Clone, Debug)]
pub(crate) struct ChainPosition {
    /// The instance's map directory.
    pub(crate) map_directory: PathBuf,
    pub(crate) ifindex: u32,
}

/// An instance's pinned XDP program and `NEXT` map.
struct Member {
    map_directory: PathBuf,
    program: OwnedFd,
    id: u32,
    next: OwnedFd,
}

impl Member {
    /// Opens the XDP program and the tail-call map `NEXT` that a kube-vip instance has pinned in `directory`.
    fn at(directory: &Path) -> Option<Self> {
        let program = sys::open_pinned(&directory.join(PROGRAM)).ok()?;
        let id = sys::program_id(program.as_fd()).ok()?;
        let next = sys::open_pinned(&directory.join(NEXT)).ok()?;
        Some(Self { map_directory: directory.to_owned(), program, id, next })
    }

    /// The id of the XDP program that this instance's program tail-calls on an interface, if any.
    fn next_program(&self, ifindex: u32) -> Option<u32> {
        let tail_call_map = self.next.as_fd();
        sys::lookup(tail_call_map, NEXT, &ifindex).ok().flatten()
    }

    /// Sets the XDP program that this instance's program tail-calls on an interface. `None` makes it the last in the
    /// chain.
    fn set_next(&self, ifindex: u32, program: Option<BorrowedFd<'_>>) -> Result<(), SysError> {
        match program {
            Some(program) => {
                sys::update(self.next.as_fd(), NEXT, &ifindex, &sys::fd_number(program))
            }
            None => sys::remove(self.next.as_fd(), NEXT, &ifindex),
        }
    }

    /// The paths of the pinned BPF links that attach this instance's XDP program to an interface. There is at most one.
    fn link_pins(&self, ifindex: u32) -> impl Iterator<Item = PathBuf> {
        link_paths(&self.map_directory, ifindex).filter(|link| link.exists())
    }

    /// If this instance's XDP program is attached to the interface by a pinned link of its own, returns that pin's
    /// name, which tells native from generic XDP.
    fn attached_hook(&self, ifindex: u32) -> Option<&'static str> {
        pins::XDP_HOOKS.into_iter().find(|hook| {
            let link = link_path(&self.map_directory, hook, ifindex);
            link.exists() && !pins::is_detached(&link)
        })
    }

    /// The member that runs after this one on an interface.
    fn successor<'a>(&self, members: &'a [Self], ifindex: u32) -> Option<&'a Self> {
        let id = self.next_program(ifindex)?;
        members.iter().find(|member| member.id == id)
    }

    /// Whether `other` runs right after this one on an interface.
    fn precedes(&self, other: &Self, ifindex: u32) -> bool {
        self.next_program(ifindex) == Some(other.id)
    }

    /// Follows the chain of XDP programs on an interface from this member, and returns the last one. If the walk
    /// reaches `stop_before`, it returns the member before that.
    fn last_in_chain<'a>(
        &'a self,
        members: &'a [Self],
        ifindex: u32,
        stop_before: &Self,
    ) -> &'a Self {
        let mut last = self;
        // Take at most one step per member, in case the chain has a cycle.
        for _step in 0..members.len() {
            match last.successor(members, ifindex) {
                Some(next) if next.id != stop_before.id => last = next,
                _ => break,
            }
        }
        last
    }

    /// Passes this instance's XDP link of an interface to the next instance in the chain of tail calls, whose program
    /// then runs first. Removes the link if there is no next instance, or if it is detached. Only the first instance in
    /// a chain has a link.
    fn hand_over_link(&self, members: &[Self], ifindex: u32) -> Result<(), ChainError> {
        for link in self.link_pins(ifindex) {
            if let Some(successor) = self.successor(members, ifindex)
                && let Some(name) = link.file_name()
                && !pins::is_detached(&link)
            {
                sys::update_link(&link, successor.program.as_fd())?;
                fs::rename(&link, successor.map_directory.join(name))
                    .map_err(|error| ChainError::pins(&link, error))?;
            } else {
                remove_link(&link)?;
            }
        }
        Ok(())
    }

    /// Takes this instance's XDP program out of an interface's chain of tail calls, by making the program before it
    /// call the one after it.
    fn bypass(&self, members: &[Self], ifindex: u32) -> Result<(), SysError> {
        let successor = self.successor(members, ifindex);
        let successor_program = successor.map(|successor| successor.program.as_fd());

        for predecessor in members.iter().filter(|member| member.precedes(self, ifindex)) {
            predecessor.set_next(ifindex, successor_program)?;
        }
        self.set_next(ifindex, None)
    }
}

fn link_path(directory: &Path, hook: &str, ifindex: u32) -> PathBuf {
    directory.join(format!("{hook}-{ifindex}"))
}

/// Where an instance would pin its XDP link of an interface, for each mode.
fn link_paths(directory: &Path, ifindex: u32) -> impl Iterator<Item = PathBuf> {
    pins::XDP_HOOKS.into_iter().map(move |hook| link_path(directory, hook, ifindex))
}

fn remove_link(link: &Path) -> Result<(), ChainError> {
    fs::remove_file(link).map_err(|error| ChainError::pins(link, error))
}

/// All instances with a pinned XDP program.
fn members() -> Vec<Member> {
    Pins::map_dirs().filter_map(|directory| Member::at(&directory)).collect()
}

/// Finds the kube-vip instance, other than `own`, whose XDP program is attached to the interface by a link, and so runs
/// first. Returns it with the name of that link's pin.
fn find_chain_head<'a>(
    members: &'a [Member],
    ifindex: u32,
    own: &Member,
) -> Option<(&'a Member, &'static str)> {
    for member in members {
        if member.id != own.id
            && let Some(hook) = member.attached_hook(ifindex)
        {
            return Some((member, hook));
        }
    }
    None
}

/// Locks the XDP program chains against changes by other kube-vip instances, until the returned file is dropped.
fn lock() -> Result<File, ChainError> {
    let path = Pins::all();
    let directory = File::open(&path).map_err(|error| ChainError::pins(&path, error))?;
    directory.lock().map_err(|error| ChainError::pins(&path, error))?;
    Ok(directory)
}

/// Returns `ifindex`, followed by the indices of that interface's ports if it is a bond. An XDP program that is
/// attached to a bond actually runs on its ports.
fn interface_and_bond_ports(ifindex: u32) -> Vec<u32> {
    let mut indices = vec![ifindex];
    let Ok(interfaces) = if_nameindex() else { return indices };
    let Some(bond) = interfaces.iter().find(|interface| interface.index() == ifindex) else {
        return indices;
    };
    let Ok(name) = bond.name().to_str() else { return indices };

    // This file lists the names of the ports. It exists only for a bond.
    let path = format!("/sys/class/net/{name}/bonding/slaves");
    let ports = fs::read_to_string(path).unwrap_or_default();
    for interface in &interfaces {
        if ports.split_whitespace().any(|port| interface.name().to_str() == Ok(port)) {
            indices.push(interface.index());
        }
    }
    indices
}

impl ChainPosition {
    /// Appends this instance's XDP program to the chain of tail calls that begins with another kube-vip instance's
    /// program on the interface. Returns the pin name of that first program's link, which tells native from generic
    /// XDP, or `None` if there is no such chain to join.
    pub(crate) fn join(&self) -> Result<Option<&'static str>, ChainError> {
        let _lock = lock()?;
        let members = members();
        let Some(own) = self.find_own_member(&members) else { return Ok(None) };
        let Some((first, hook)) = find_chain_head(&members, self.ifindex, own) else {
            return Ok(None);
        };

        // On a bond, the programs run on each port, and each port has its own chain.
        for ifindex in interface_and_bond_ports(self.ifindex) {
            let is_chained =
                members.iter().any(|member| member.id != own.id && member.precedes(own, ifindex));
            if !is_chained {
                let last = first.last_in_chain(&members, ifindex, own);
                last.set_next(ifindex, Some(own.program.as_fd()))?;
            }
        }
        Ok(Some(hook))
    }

    fn find_own_member<'a>(&self, members: &'a [Member]) -> Option<&'a Member> {
        members.iter().find(|member| member.map_directory == self.map_directory)
    }

    /// Whether the interface's frames reach this instance's XDP program. They do if the instance has a pinned BPF link
    /// that is still attached, or if another instance's program tail-calls it.
    pub(crate) fn receives_frames(&self) -> bool {
        // Take the lock, because another instance may be midway through leaving the chain.
        let Ok(_lock) = lock() else { return false };
        // Even an instance that began without a BPF link may have one, handed over by an instance that has left.
        if let Some(link) = link_paths(&self.map_directory, self.ifindex).find(|link| link.exists())
        {
            return !pins::is_detached(&link);
        }

        let members = members();
        let Some(own) = self.find_own_member(&members) else { return false };
        // On a bond, the programs run on each port, and each port has its own chain.
        let is_chained = |ifindex| members.iter().any(|member| member.precedes(own, ifindex));
        interface_and_bond_ports(self.ifindex).into_iter().all(is_chained)
    }

    /// Takes this instance's XDP program out of the interface's chain of tail calls. If it was first, the next instance
    /// gets the interface's XDP hook.
    pub(crate) fn leave(&self) -> Result<(), ChainError> {
        let _lock = lock()?;
        let all_instances = members();
        self.leave_among(&all_instances)
    }

    /// Takes this instance out of the chain of XDP programs on its interface. `members` lists all instances with a
    /// pinned program. The caller holds the lock.
    fn leave_among(&self, members: &[Member]) -> Result<(), ChainError> {
        let Some(own) = self.find_own_member(members) else {
            // Without a pinned program, this instance is in no chain, so it only has to remove its link.
            for link in link_paths(&self.map_directory, self.ifindex).filter(|link| link.exists()) {
                remove_link(&link)?;
            }
            return Ok(());
        };

        own.hand_over_link(members, self.ifindex)?;
        // On a bond, the programs run on each port, and each port has its own chain.
        for ifindex in interface_and_bond_ports(self.ifindex) {
            own.bypass(members, ifindex)?;
        }
        Ok(())
    }
}

/// Takes the instance whose pins are in `directory` out of the chain of XDP programs on every interface, except those
/// whose index `stays` accepts.
///
/// # Errors
///
/// Returns the first error after trying all interfaces.
pub(crate) fn leave_all(directory: &Path, stays: impl Fn(u32) -> bool) -> Result<(), ChainError> {
    let _lock = lock()?;
    let members = members();

    let mut result = Ok(());
    for ifindex in known_interfaces(directory) {
        if stays(ifindex) {
            continue;
        }

        let position = ChainPosition { map_directory: directory.to_owned(), ifindex };
        result = result.and(position.leave_among(&members));
    }
    result
}

/// Unpins an XDP program that is attached nowhere. An agent that finds the pin must load a new program to replace it,
/// because other instances may tail-call the old one.
pub(crate) fn unpin_program(directory: &Path) {
    let _ = fs::remove_file(directory.join(PROGRAM));
}

/// The indices of all existing interfaces, and of those with a pinned link.
fn known_interfaces(directory: &Path) -> BTreeSet<u32> {
    let mut indices = BTreeSet::new();
    if let Ok(interfaces) = if_nameindex() {
        indices.extend(interfaces.iter().map(Interface::index));
    }
    for hook in pins::XDP_HOOKS {
        indices.extend(pins::entry_numbers::<u32>(directory, hook));
    }
    indices
}

/// Gives `new_program` the place of this instance's old XDP programs in each interface's chain of tail calls, which
/// links the programs of several kube-vip instances. The old programs are those pinned in `old_directories`. Finally
/// pins the new one in `directory`.
pub(crate) fn replace_old_programs(
    old_directories: &[PathBuf],
    directory: &Path,
    new_program: BorrowedFd<'_>,
) -> Result<(), ChainError> {
    let _lock = lock()?;
    let members = members();
    let path = directory.join(NEXT);
    let new_next_map = sys::open_pinned(&path).map_err(|error| ChainError::pins(&path, error))?;

    for old in members.iter().filter(|member| old_directories.contains(&member.map_directory)) {
        for ifindex in known_interfaces(directory) {
            // The new program must tail-call whatever the old one called. The map `NEXT` holds those calls. Programs in
            // the same directory share that map, and otherwise its entry is copied.
            if old.map_directory != directory
                && let Some(successor) = old.successor(&members, ifindex)
            {
                let fd = sys::fd_number(successor.program.as_fd());
                sys::update(new_next_map.as_fd(), NEXT, &ifindex, &fd)?;
            }
            // Whatever called the old program must call the new one.
            for predecessor in members.iter().filter(|member| member.precedes(old, ifindex)) {
                predecessor.set_next(ifindex, Some(new_program))?;
            }
        }
    }

    pin_program(directory, new_program)
}

/// Pins this instance's XDP program in `directory`, where other instances find it. It is pinned under a temporary name
/// and renamed over the old pin, so that one always exists.
fn pin_program(directory: &Path, program: BorrowedFd<'_>) -> Result<(), ChainError> {
    let staging = directory.join(format!("{PROGRAM}new"));
    let error = |error| ChainError::pins(&staging, error);

    let _ = fs::remove_file(&staging);
    sys::pin(&staging, program).map_err(error)?;
    fs::rename(&staging, directory.join(PROGRAM)).map_err(error)
}
