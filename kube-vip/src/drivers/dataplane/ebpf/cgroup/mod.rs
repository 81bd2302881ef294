//! Attaches the socket programs to a cgroup, so that local processes can connect to the VIPs.

pub(crate) mod root;

use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use kube_vip_common::client::PROGRAMS;
use tracing::{info, warn};

use super::attach::chain;
use super::object::Object;
use super::pins::Pins;
use super::sys::{self, network_namespace_cookie, update_link};
use crate::config::LocalClients;
use crate::linux::memory;
use crate::plan::Clients;

/// The delay before a failed attach is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The cgroup socket programs. Pinned links survive a drop.
#[derive(Default)]
pub struct Sockets {
    wanted: Option<Clients>,
    attached: Option<Attached>,
    /// Why the programs are not attached, or do not cover the requested clients.
    reason: Option<String>,
    last_attempt: Option<Instant>,
}

struct Attached {
    cgroup: PathBuf,
    /// In the order of [`PROGRAMS`].
    links: Vec<CgroupLink>,
}

/// The link that keeps a program attached.
enum CgroupLink {
    Pinned(PathBuf),
    Open(#[expect(dead_code, reason = "closing it detaches the program")] OwnedFd),
}

impl Sockets {
    /// The cgroup to which the programs are attached.
    pub fn cgroup(&self) -> Option<&Path> {
        self.attached.as_ref().map(|attached| attached.cgroup.as_path())
    }

    /// Why the programs are not attached, or do not cover the requested clients.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    /// Attaches or detaches the cgroup socket programs, which balance this host's own connections, as `clients`
    /// requires. A failure is logged and retried later. Any failure or limitation is described in `self.reason`.
    pub(crate) fn apply(&mut self, object: &mut Object, pins: Option<&Pins>, clients: &Clients) {
        let has_changed = self.wanted.as_ref() != Some(clients);
        // Whose connections are balanced: nobody's, those of the host, or those of all network namespaces.
        let clients_to_balance = &clients.whose;
        let is_missing = self.attached.is_none() && *clients_to_balance != LocalClients::None;
        let must_retry =
            is_missing && self.last_attempt.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL);
        if !has_changed && !must_retry {
            return;
        }

        let old_cgroup = self.cgroup().map(Path::to_owned);
        let old_reason = self.reason.take();
        self.wanted = Some(clients.clone());
        self.last_attempt = Some(Instant::now());

        if *clients_to_balance == LocalClients::None {
            self.detach();
            remove_all_cgroup_links(pins);
            self.reason = Some("localClients: none".to_owned());
        } else {
            self.attach(object, pins, clients);
        }

        if self.cgroup() != old_cgroup.as_deref() || self.reason != old_reason {
            self.log_state();
        }
    }

    /// Logs whether the socket programs balance the connections of local clients, with the reason for any limitation.
    fn log_state(&self) {
        match (self.cgroup(), &self.reason) {
            (Some(cgroup), None) => {
                info!(cgroup = %cgroup.display(), "socket load balancing enabled for local clients");
            }
            (Some(cgroup), Some(reason)) => warn!(
                cgroup = %cgroup.display(),
                %reason,
                "socket load balancing enabled for local clients, with a limitation"
            ),
            (None, reason) => info!(
                reason = %reason.as_deref().unwrap_or_default(),
                "socket load balancing disabled; local clients connect through the VIP's owner"
            ),
        }
    }

    /// Attaches the socket programs to the cgroup that covers `clients`, after detaching them from any other cgroup.
    /// Sets `reason` on a failure or limitation.
    fn attach(&mut self, object: &mut Object, pins: Option<&Pins>, clients: &Clients) {
        let wanted_cgroup = root::find(clients.cgroup.as_deref());
        let is_attached_elsewhere =
            self.attached.is_some() && wanted_cgroup.as_deref().ok() != self.cgroup();
        if is_attached_elsewhere {
            self.detach();
        }

        if self.attached.is_none() {
            match wanted_cgroup.and_then(|cgroup| Attached::new(object, pins, &cgroup)) {
                Ok(attached) => {
                    self.attached = Some(attached);
                    // Loading the programs has left freed heap memory behind. Give it back to the operating system.
                    memory::return_freed();
                }
                Err(error) => {
                    remove_all_cgroup_links(pins);
                    self.reason = Some(error.to_string());
                    return;
                }
            }
        }

        // The programs recognise the host's own processes by the cookie of its network namespace.
        let clients_to_balance = &clients.whose;
        let balances_only_host = *clients_to_balance == LocalClients::Host;
        if balances_only_host && network_namespace_cookie().is_none() {
            self.reason = Some(
                "this kernel has no network namespace cookies (added in Linux 5.14): clients \
                 in the initial namespace are balanced, even if the agent runs in another"
                    .to_owned(),
            );
        }
    }

    /// Detaches the programs. Open connections continue, but now see the backend's address as their peer.
    pub(crate) fn detach(&mut self) {
        if let Some(attached) = self.attached.take() {
            attached.detach();
        }
    }
}

impl Attached {
    /// Attaches the socket programs to `cgroup`. It attaches all or none, because some redirect a socket to a backend,
    /// and the others make that socket still see the VIP as its peer.
    fn new(object: &mut Object, pins: Option<&Pins>, cgroup: &Path) -> anyhow::Result<Self> {
        let describe_error = |error: std::io::Error| anyhow!("{}: {error}", cgroup.display());
        let directory = File::open(cgroup).map_err(describe_error)?;
        // A cgroup's id is the inode number of its directory (kernfs).
        let cgroup_id = directory.metadata().map_err(describe_error)?.ino();
        remove_other_cgroup_links(pins, Some(cgroup_id));

        let mut attached = Self { cgroup: cgroup.to_owned(), links: Vec::new() };
        for name in PROGRAMS {
            let pin = pins.map(|pins| pins.socket_link(name, cgroup_id));
            match attach_program(object, name, &directory, pin.as_deref()) {
                Ok(link) => attached.links.push(link),
                Err(error) => {
                    attached.detach();
                    bail!("failed to attach {name} to {}: {error:#}", cgroup.display());
                }
            }
        }
        Ok(attached)
    }

    /// Detaches the socket programs from the cgroup, by unpinning and closing their links.
    fn detach(self) {
        // The reverse order detaches the programs that redirect a socket to a backend before those that make it still
        // see the VIP as its peer.
        for link in self.links.into_iter().rev() {
            if let CgroupLink::Pinned(pin) = link
                && let Err(error) = std::fs::remove_file(pin)
            {
                warn!(%error, "failed to detach a cgroup socket program");
            }
        }
    }
}

/// Attaches the socket program `name` to the cgroup `directory`, and pins its link at `pin`. If a previous agent's link
/// is pinned there and still works, that link gets the new program instead.
fn attach_program(
    object: &mut Object,
    name: &'static str,
    directory: &File,
    pin: Option<&Path>,
) -> anyhow::Result<CgroupLink> {
    let program = object.socket(name)?;

    if let Some(pin) = pin
        && pin.exists()
    {
        match update_link(pin, program.fd()?.as_fd()) {
            Ok(()) => return Ok(CgroupLink::Pinned(pin.to_owned())),
            // The cgroup of the pinned link is gone.
            Err(error) => {
                info!(program = name, error = %chain(&error), "replacing a stale cgroup link");
                std::fs::remove_file(pin)?;
            }
        }
    }

    let link = sys::link_to_cgroup(program.fd()?.as_fd(), directory.as_fd(), attach_type(name)?);
    let link = link.map_err(|error| match error.raw_os_error() {
        Some(libc::EPERM) => anyhow!(
            "{error} (NET_ADMIN is missing, or another program is attached in exclusive mode: \
             `bpftool cgroup tree` shows it)"
        ),
        _ => error.into(),
    })?;

    let Some(pin) = pin else { return Ok(CgroupLink::Open(link)) };
    sys::pin(pin, link.as_fd())?;
    Ok(CgroupLink::Pinned(pin.to_owned()))
}

/// `enum bpf_attach_type` (include/uapi/linux/bpf.h).
fn attach_type(program: &str) -> anyhow::Result<u32> {
    Ok(match program {
        "connect4" => 10,
        "connect6" => 11,
        "sendmsg4" => 14,
        "sendmsg6" => 15,
        "recvmsg4" => 19,
        "recvmsg6" => 20,
        "getpeername4" => 29,
        "getpeername6" => 30,
        _ => bail!("unknown socket program"),
    })
}

/// Unpins the socket programs' links to all cgroups, including those of a previous agent.
fn remove_all_cgroup_links(pins: Option<&Pins>) {
    let kept_cgroup_id = None;
    remove_other_cgroup_links(pins, kept_cgroup_id);
}

/// Unpins, and so detaches, a previous agent's socket programs from every cgroup except the one with this id.
fn remove_other_cgroup_links(pins: Option<&Pins>, kept_cgroup_id: Option<u64>) {
    let Some(pins) = pins else { return };

    // The reverse order first detaches the programs that redirect sockets to a backend. Those that hide the redirection
    // from the application go last.
    for program in PROGRAMS.iter().rev() {
        for pin in pins.other_socket_links(program, kept_cgroup_id) {
            if let Err(error) = std::fs::remove_file(&pin) {
                warn!(path = %pin.display(), %error, "failed to remove a stale cgroup link");
            }
        }
    }
}
