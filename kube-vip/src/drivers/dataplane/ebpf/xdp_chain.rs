//! Chains the XDP programs of several instances. An interface accepts only one, so each program tail-calls the next
//! through `NEXT` for packets that it does not handle.
//!
//! ```text
//! eth0 ──link──> PROGRAM of "control-plane" ──NEXT[2]──> PROGRAM of "services" ──> the kernel
//! ```
//!
//! The chain is pinned, so it works without running agents. A departing instance hands its position to its successor.
//! Changes require the lock on the instances' parent directory.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::net::if_::if_nameindex;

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

/// An instance's position on an interface: attached by its own link, or chained behind another instance.
#[derive(Clone, Debug)]
pub(crate) struct ChainPosition {
    /// The instance's map directory.
    pub(crate) place: PathBuf,
    pub(crate) ifindex: u32,
}

/// An instance's pinned XDP program and `NEXT` map.
struct Member {
    place: PathBuf,
    program: OwnedFd,
    id: u32,
    next: OwnedFd,
}

impl Member {
    fn at(directory: &Path) -> Option<Self> {
        let program = sys::open_pinned(&directory.join(PROGRAM)).ok()?;
        let id = sys::program_id(program.as_fd()).ok()?;
        let next = sys::open_pinned(&directory.join(NEXT)).ok()?;
        Some(Self { place: directory.to_owned(), program, id, next })
    }

    /// The id of the next program on an interface.
    fn next_program(&self, ifindex: u32) -> Option<u32> {
        sys::lookup(self.next.as_fd(), NEXT, &ifindex).ok().flatten()
    }

    fn put(&self, ifindex: u32, program: Option<BorrowedFd<'_>>) -> Result<(), SysError> {
        match program {
            Some(program) => {
                sys::update(self.next.as_fd(), NEXT, &ifindex, &sys::fd_number(program))
            }
            None => sys::remove(self.next.as_fd(), NEXT, &ifindex),
        }
    }

    /// The links that attach its program to an interface; there is one at most.
    fn links(&self, ifindex: u32) -> impl Iterator<Item = PathBuf> {
        let link = move |hook| self.place.join(format!("{hook}-{ifindex}"));
        pins::XDP_HOOKS.map(link).into_iter().filter(|link| link.exists())
    }
}

/// All instances with a pinned XDP program.
fn members() -> Vec<Member> {
    let all = Pins::instance_dirs().into_iter().flat_map(|instance| pins::entries(&instance));
    all.filter_map(|directory| Member::at(&directory)).collect()
}

/// Locks all chains until the returned file is dropped.
fn lock() -> Result<File, ChainError> {
    let path = Pins::all();
    let lock = File::open(&path).and_then(|directory| {
        directory.lock()?;
        Ok(directory)
    });
    lock.map_err(|source| ChainError::Pins { path, source })
}

/// The interface and, for a bond, its members, on which the XDP program actually runs.
fn receivers(ifindex: u32) -> Vec<u32> {
    let all = if_nameindex();
    let all: Vec<_> = all.iter().flatten().collect();
    let name = all.iter().find(|it| it.index() == ifindex).and_then(|it| it.name().to_str().ok());
    let bond = name.map(|name| format!("/sys/class/net/{name}/bonding/slaves"));
    let members = bond.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let member = |it: &&&nix::net::if_::Interface| {
        members.split_whitespace().any(|name| it.name().to_str() == Ok(name))
    };
    let members = all.iter().filter(member).map(|it| it.index());
    [ifindex].into_iter().chain(members).collect()
}

impl ChainPosition {
    /// Joins the end of the chain. Returns the pin name of the first program's link, or `None` if that program is not
    /// kube-vip's.
    pub(crate) fn take(&self) -> Result<Option<&'static str>, ChainError> {
        let _lock = lock()?;
        let members = members();
        let Some(own) = members.iter().find(|it| it.place == self.place) else { return Ok(None) };
        let hook = |it: &Member| {
            let pinned = |hook: &&str| {
                let link = it.place.join(format!("{hook}-{}", self.ifindex));
                link.exists() && !pins::is_detached(&link)
            };
            pins::XDP_HOOKS.into_iter().find(pinned)
        };
        let others = || members.iter().filter(|it| it.id != own.id);
        let Some((first, hook)) = others().find_map(|it| Some((it, hook(it)?))) else {
            return Ok(None);
        };
        for ifindex in receivers(self.ifindex) {
            if others().any(|it| it.next_program(ifindex) == Some(own.id)) {
                continue;
            }
            let mut last = first;
            // Bound the walk, in case the chain has a cycle.
            for _ in &members {
                let next = last.next_program(ifindex);
                let Some(next) = others().find(|it| Some(it.id) == next) else { break };
                last = next;
            }
            last.put(ifindex, Some(own.program.as_fd()))?;
        }
        Ok(Some(hook))
    }

    /// Whether frames reach the instance's program, through the chain or through an inherited link.
    pub(crate) fn is_held(&self) -> bool {
        // Another instance may be midway through leaving the chain.
        let Ok(_lock) = lock() else { return false };
        let link = |hook| self.place.join(format!("{hook}-{}", self.ifindex));
        if let Some(link) = pins::XDP_HOOKS.map(link).iter().find(|link| link.exists()) {
            return !pins::is_detached(link);
        }
        let members = members();
        let own = members.iter().find(|it| it.place == self.place).map(|it| it.id);
        let behind =
            |ifindex| members.iter().any(|it| own.is_some() && it.next_program(ifindex) == own);
        receivers(self.ifindex).into_iter().all(behind)
    }

    /// Leaves the chain, and hands the position to the next instance, if any.
    pub(crate) fn leave(&self) -> Result<(), ChainError> {
        let _lock = lock()?;
        self.leave_among(&members())
    }

    fn leave_among(&self, members: &[Member]) -> Result<(), ChainError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| ChainError::Pins { path, source }
        };
        let Some(own) = members.iter().find(|it| it.place == self.place) else {
            // Without a pinned program, the instance has no successor.
            for hook in pins::XDP_HOOKS {
                let link = self.place.join(format!("{hook}-{}", self.ifindex));
                if link.exists() {
                    fs::remove_file(&link).map_err(failed(&link))?;
                }
            }
            return Ok(());
        };
        let behind = |ifindex| {
            let next = own.next_program(ifindex);
            members.iter().find(|it| Some(it.id) == next)
        };
        for link in own.links(self.ifindex) {
            match (behind(self.ifindex), link.file_name()) {
                (Some(heir), Some(name)) if !pins::is_detached(&link) => {
                    sys::update_link(&link, heir.program.as_fd())?;
                    fs::rename(&link, heir.place.join(name)).map_err(failed(&link))?;
                }
                _ => fs::remove_file(&link).map_err(failed(&link))?,
            }
        }
        for ifindex in receivers(self.ifindex) {
            let heir = behind(ifindex).map(|it| it.program.as_fd());
            for before in members.iter().filter(|it| it.next_program(ifindex) == Some(own.id)) {
                before.put(ifindex, heir)?;
            }
            own.put(ifindex, None)?;
        }
        Ok(())
    }
}

/// Leaves the chains of all interfaces except those for which `stays` is true.
///
/// # Errors
///
/// Returns the first error after trying all interfaces.
pub(crate) fn leave_all(directory: &Path, stays: impl Fn(u32) -> bool) -> Result<(), ChainError> {
    let _lock = lock()?;
    let members = members();
    let mut result = Ok(());
    for ifindex in known_interfaces(directory).into_iter().filter(|ifindex| !stays(*ifindex)) {
        let position = ChainPosition { place: directory.to_owned(), ifindex };
        result = result.and(position.leave_among(&members));
    }
    result
}

/// Unpins an XDP program that is attached nowhere, so that the next agent need not load a replacement.
pub(crate) fn unpin_program(directory: &Path) {
    let _ = fs::remove_file(directory.join(PROGRAM));
}

/// The indices of all existing interfaces, and of those with a pinned link.
fn known_interfaces(directory: &Path) -> std::collections::BTreeSet<u32> {
    let links = pins::XDP_HOOKS.into_iter().flat_map(|hook| pins::numbers(directory, hook));
    let there = if_nameindex();
    links.chain(there.iter().flatten().map(nix::net::if_::Interface::index)).collect()
}

/// Substitutes `program` in all chains for the instance's old programs, which are pinned in `left`. Then pins it in
/// `place`.
pub(crate) fn replace_predecessor(
    left: &[PathBuf],
    directory: &Path,
    program: BorrowedFd<'_>,
) -> Result<(), ChainError> {
    let _lock = lock()?;
    let members = members();
    let next = directory.join(NEXT);
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| ChainError::Pins { path, source }
    };
    let own = sys::open_pinned(&next).map_err(failed(&next))?;
    for old in members.iter().filter(|it| left.contains(&it.place)) {
        for ifindex in known_interfaces(directory) {
            let behind = old.next_program(ifindex);
            if old.place != directory
                && let Some(behind) = members.iter().find(|it| Some(it.id) == behind)
            {
                let behind = sys::fd_number(behind.program.as_fd());
                sys::update(own.as_fd(), NEXT, &ifindex, &behind)?;
            }
            for before in members.iter().filter(|it| it.next_program(ifindex) == Some(old.id)) {
                before.put(ifindex, Some(program))?;
            }
        }
    }
    // Rename over the old pin, so that one always exists.
    let new = directory.join(format!("{PROGRAM}new"));
    let _ = fs::remove_file(&new);
    sys::pin(&new, program).map_err(failed(&new))?;
    fs::rename(&new, directory.join(PROGRAM)).map_err(failed(&new))
}
