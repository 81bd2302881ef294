//! Several instances on the interfaces of one host. An interface takes one XDP program; what is none of
//! that one's it hands on to the next instance's, which it finds in `NEXT`.
//!
//! ```text
//! eth0 ──link──> PROGRAM of "control-plane" ──NEXT[2]──> PROGRAM of "services" ──> the kernel
//! ```
//!
//! All of that is pinned, so no agent has to run for it. Whoever leaves gives his place to the one behind
//! him. Who changes the order holds the lock on the directory of all instances.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::net::if_::if_nameindex;

use super::pins::{self, Pins};
use super::sys::{self, SysError};

/// The map of the programs behind, by interface.
const NEXT: &str = "NEXT";

/// Where an instance's XDP program is pinned, for those before it. Only where it hands on itself.
pub(crate) const PROGRAM: &str = "PROGRAM";

/// An order that could not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SharingError {
    /// bpffs refuses.
    #[error("{path}")]
    Pins {
        /// What it was about.
        path: PathBuf,
        /// Its answer.
        source: io::Error,
    },
    /// The kernel refuses.
    #[error(transparent)]
    Sys(#[from] SysError),
}

/// An instance's place on an interface: with a link of its own, or behind others.
#[derive(Clone, Debug)]
pub(crate) struct Seat {
    /// Where its maps are pinned.
    pub(crate) place: PathBuf,
    /// The interface's number.
    pub(crate) ifindex: u32,
}

/// An instance, as others find it.
struct Member {
    place: PathBuf,
    program: OwnedFd,
    id: u32,
    next: OwnedFd,
}

impl Member {
    fn at(place: &Path) -> Option<Self> {
        let program = sys::pinned(&place.join(PROGRAM)).ok()?;
        let id = sys::program_id(program.as_fd()).ok()?;
        let next = sys::pinned(&place.join(NEXT)).ok()?;
        Some(Self { place: place.to_owned(), program, id, next })
    }

    /// The number of the program behind this one there.
    fn after(&self, ifindex: u32) -> Option<u32> {
        sys::lookup(self.next.as_fd(), NEXT, &ifindex).ok().flatten()
    }

    fn put(&self, ifindex: u32, program: Option<BorrowedFd<'_>>) -> Result<(), SysError> {
        match program {
            Some(program) => sys::update(self.next.as_fd(), NEXT, &ifindex, &sys::number(program)),
            None => sys::remove(self.next.as_fd(), NEXT, &ifindex),
        }
    }

    /// The links that attach its program to an interface; there is one at most.
    fn links(&self, ifindex: u32) -> impl Iterator<Item = PathBuf> {
        let link = move |hook| self.place.join(format!("{hook}-{ifindex}"));
        pins::ARRIVING.map(link).into_iter().filter(|link| link.exists())
    }
}

/// Everybody there is.
fn members() -> Vec<Member> {
    let all = Pins::everybody().into_iter().flat_map(|instance| pins::entries(&instance));
    all.filter_map(|place| Member::at(&place)).collect()
}

/// Until it is dropped nobody else changes an order.
fn lock() -> Result<File, SharingError> {
    let path = Pins::all();
    let lock = File::open(&path).and_then(|directory| {
        directory.lock()?;
        Ok(directory)
    });
    lock.map_err(|source| SharingError::Pins { path, source })
}

/// The interface, and those whose frames come to a program at it: a bond runs it at its members.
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

impl Seat {
    /// Takes a place behind those who are there already. How the first one's program is attached, by the
    /// name of its link; nothing where none of them is of an instance.
    pub(crate) fn take(&self) -> Result<Option<&'static str>, SharingError> {
        let _lock = lock()?;
        let members = members();
        let Some(own) = members.iter().find(|it| it.place == self.place) else { return Ok(None) };
        let hook = |it: &Member| {
            let pinned = |hook: &&str| {
                let link = it.place.join(format!("{hook}-{}", self.ifindex));
                link.exists() && !pins::is_detached(&link)
            };
            pins::ARRIVING.into_iter().find(pinned)
        };
        let others = || members.iter().filter(|it| it.id != own.id);
        let Some((first, hook)) = others().find_map(|it| Some((it, hook(it)?))) else {
            return Ok(None);
        };
        for ifindex in receivers(self.ifindex) {
            if others().any(|it| it.after(ifindex) == Some(own.id)) {
                continue;
            }
            let mut last = first;
            // No more steps than there are instances, whoever has had a hand in it.
            for _ in &members {
                let next = last.after(ifindex);
                let Some(next) = others().find(|it| Some(it.id) == next) else { break };
                last = next;
            }
            last.put(ifindex, Some(own.program.as_fd()))?;
        }
        Ok(Some(hook))
    }

    /// Whether frames come to the instance's program: by way of another one's, or, if that has left, by
    /// the link that it has left.
    pub(crate) fn is_held(&self) -> bool {
        // Whoever leaves does so in several steps.
        let Ok(_lock) = lock() else { return false };
        let link = |hook| self.place.join(format!("{hook}-{}", self.ifindex));
        if let Some(link) = pins::ARRIVING.map(link).iter().find(|link| link.exists()) {
            return !pins::is_detached(link);
        }
        let members = members();
        let own = members.iter().find(|it| it.place == self.place).map(|it| it.id);
        let behind = |ifindex| members.iter().any(|it| own.is_some() && it.after(ifindex) == own);
        receivers(self.ifindex).into_iter().all(behind)
    }

    /// Gives the place up: to the one behind, if there is one. Else what was there before is there again.
    pub(crate) fn leave(&self) -> Result<(), SharingError> {
        let _lock = lock()?;
        self.leave_among(&members())
    }

    fn leave_among(&self, members: &[Member]) -> Result<(), SharingError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| SharingError::Pins { path, source }
        };
        let Some(own) = members.iter().find(|it| it.place == self.place) else {
            // Nobody can be behind it.
            for hook in pins::ARRIVING {
                let link = self.place.join(format!("{hook}-{}", self.ifindex));
                if link.exists() {
                    fs::remove_file(&link).map_err(failed(&link))?;
                }
            }
            return Ok(());
        };
        let behind = |ifindex| {
            let next = own.after(ifindex);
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
            for before in members.iter().filter(|it| it.after(ifindex) == Some(own.id)) {
                before.put(ifindex, heir)?;
            }
            own.put(ifindex, None)?;
        }
        Ok(())
    }
}

/// Gives up all places of an instance, but those on the interfaces that `stays` names.
///
/// # Errors
///
/// The first that could not be; the others are.
pub(crate) fn leave_all(place: &Path, stays: impl Fn(u32) -> bool) -> Result<(), SharingError> {
    let _lock = lock()?;
    let members = members();
    let mut result = Ok(());
    for ifindex in known(place).into_iter().filter(|ifindex| !stays(*ifindex)) {
        let seat = Seat { place: place.to_owned(), ifindex };
        result = result.and(seat.leave_among(&members));
    }
    result
}

/// Unpins an XDP program that is attached nowhere, so that the next agent need not load a replacement.
pub(crate) fn unpin_program(place: &Path) {
    let _ = fs::remove_file(place.join(PROGRAM));
}

/// The interfaces there are, and those that something is pinned for.
fn known(place: &Path) -> std::collections::BTreeSet<u32> {
    let links = pins::ARRIVING.into_iter().flat_map(|hook| pins::numbers(place, hook));
    let there = if_nameindex();
    links.chain(there.iter().flatten().map(nix::net::if_::Interface::index)).collect()
}

/// Puts a program in the places that its instance's earlier ones have behind others, and has it hand on
/// to whom they do. From then on others find it. `left` are their places, `place` is its own.
pub(crate) fn succeed(
    left: &[PathBuf],
    place: &Path,
    program: BorrowedFd<'_>,
) -> Result<(), SharingError> {
    let _lock = lock()?;
    let members = members();
    let next = place.join(NEXT);
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| SharingError::Pins { path, source }
    };
    let own = sys::pinned(&next).map_err(failed(&next))?;
    for old in members.iter().filter(|it| left.contains(&it.place)) {
        for ifindex in known(place) {
            let behind = old.after(ifindex);
            if old.place != place
                && let Some(behind) = members.iter().find(|it| Some(it.id) == behind)
            {
                let behind = sys::number(behind.program.as_fd());
                sys::update(own.as_fd(), NEXT, &ifindex, &behind)?;
            }
            for before in members.iter().filter(|it| it.after(ifindex) == Some(old.id)) {
                before.put(ifindex, Some(program))?;
            }
        }
    }
    // At no moment is there none.
    let new = place.join(format!("{PROGRAM}new"));
    let _ = fs::remove_file(&new);
    sys::pin(&new, program).map_err(failed(&new))?;
    fs::rename(&new, place.join(PROGRAM)).map_err(failed(&new))
}
