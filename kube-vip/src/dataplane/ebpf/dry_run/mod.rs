//! The XDP program once more, for packets that nobody has sent. It reads the live maps that agents
//! write; all that programs write goes to maps of its own. So it judges as the live program would, and
//! leaves no trace.
//!
//! What programs have written before counts for their judgement too: [`memory`] has copies of what a
//! packet can meet.

mod flow_state;
mod live;
mod record;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use aya::programs::{ProgramError, ProgramInfo, TestRun as _, TestRunOptions};
use kube_vip_common::stats::{Count, Reason};

use self::flow_state::Memory;
pub use self::live::{Chosen, FlowRecord, Live, NextHop};
use super::object::{self, LoadError};
use super::pins::{Pins, has_other_object};
use super::records::Flow;
use super::sys::{self, Bytes, SysError};
use super::xdp_chain::PROGRAM;
use super::{counters, maps};

/// What only agents write, and the programs read; but for `SETTINGS`, which ARP and neighbour discovery change where
/// no agent is. Neither is tried here.
const SHARED: [&str; 15] = [
    "VIPS",
    "LEASES",
    "FRONTENDS",
    "FRONTEND_IDS",
    "FRONTEND_LIST",
    "SOURCE_RANGES",
    "TABLES",
    "TABLES_SIZED",
    "BACKENDS",
    "NODES",
    "PEERS",
    "PEER_IPS",
    "UPLINKS",
    "SETTINGS",
    "CLOCK",
];

/// What an agent writes, and the programs empty when no agent is there any more.
const FILTER: &str = "FILTER";

/// Counters by ids of the live maps.
const SIZED: [&str; 2] = ["FRONTEND_STATS", "BACKEND_STATS"];

/// Why a packet cannot be tried.
#[derive(Debug, thiserror::Error)]
pub enum DryRunError {
    /// Nothing is pinned.
    #[error(
        "the maps of the kernel programs are not at {}: the agent pins them where bpffs is mounted \
         at /sys/fs/bpf, in its container too, and this command has to see the same",
        .0.display()
    )]
    NotPinned(PathBuf),
    /// The live program is another one.
    #[error("the agent runs other kernel programs than this kube-vip has")]
    Other,
    /// The program does not load.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The kernel does not run it.
    #[error("running the XDP program without a packet (Linux 5.15 or newer)")]
    Run(#[source] ProgramError),
    /// A map could not be read or written.
    #[error(transparent)]
    Sys(#[from] SysError),
}

/// What becomes of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// It ends here.
    Drop,
    /// Up, to the kernel.
    Pass,
    /// Out through the interface it came in by.
    Transmit,
    /// Out through another interface.
    Redirect,
}

/// What the program has done with a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Where it goes.
    pub action: Action,
    /// What it looks like then.
    pub frame: Vec<u8>,
    /// What would have been counted.
    pub counted: Vec<Reason>,
}

/// The program, and what it reads.
pub struct DryRun {
    programs: Ebpf,
    live: Live,
    memory: Memory,
    stats: PerCpuArray<MapData, Count>,
    /// By earlier runs.
    counted: BTreeMap<Reason, u64>,
}

impl DryRun {
    /// Loads the program beside that of an instance's agent, for packets of one IP version. Without IPv6
    /// the verifier takes half the time.
    ///
    /// Minimum kernel: 5.15.
    ///
    /// # Errors
    ///
    /// Nothing is pinned, the agent has other programs, or the kernel refuses.
    pub fn beside(instance: &str, ipv6: bool) -> Result<Self, DryRunError> {
        let place = Pins::of(instance).map(|pins| pins.maps().clone());
        Self::load(&place.unwrap_or_else(|| Pins::all().join(instance)), ipv6)
    }

    /// The same, where the live maps are pinned in that directory.
    ///
    /// # Errors
    ///
    /// As [`beside`](Self::beside).
    pub fn load(place: &Path, ipv6: bool) -> Result<Self, DryRunError> {
        let mut loader = sys::loader();
        loader.override_global("HAS_IPV6", if ipv6 { &1_u8 } else { &0 }, false);
        // What is none of this instance's would end in the live program of the next one.
        loader.override_global("HAS_TAIL_CALLS", &0_u8, false);
        for name in SHARED {
            let path = place.join(name);
            // aya would make a map and pin it.
            if !path.exists() {
                return Err(DryRunError::NotPinned(place.to_owned()));
            }
            loader.map_pin_path(name, path);
        }
        for name in SIZED {
            let entries = Bytes::pinned(&place.join(name), name)?.info.max_entries;
            loader.map_max_entries(name, entries);
        }
        for name in flow_state::MAPS.into_iter().flatten() {
            loader.map_max_entries(name, flow_state::MOST);
        }
        let mut programs = object::load_xdp_alone(&mut loader)?;
        let own = object::xdp(&mut programs)?.info().map_err(DryRunError::Run)?;
        // It is pinned only where instances can share an interface.
        let live = ProgramInfo::from_pin(place.join(PROGRAM));
        if live.is_ok_and(|live| live.tag() != own.tag())
            || has_other_object(place, &object::fingerprint())
        {
            return Err(DryRunError::Other);
        }
        let filter = Bytes::pinned(&place.join(FILTER), FILTER)?;
        let own = Bytes::of(maps::owned_fd(&programs, FILTER)?, FILTER)?;
        filter.read(|keys, values| own.write(keys, values))?;
        Ok(Self {
            live: Live::at(place),
            memory: Memory::of(place, &programs, ipv6)?,
            stats: maps::typed(&mut programs, "STATS")?,
            counted: BTreeMap::new(),
            programs,
        })
    }

    /// The live maps.
    pub fn live(&self) -> &Live {
        &self.live
    }

    /// What the live program would do with a frame of that flow that arrives at an interface. The flow is
    /// of the IP version that was asked for.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn run(
        &mut self,
        frame: &[u8],
        flow: &Flow,
        interface: u32,
    ) -> Result<Outcome, DryRunError> {
        self.memory.begin(flow)?;
        loop {
            let outcome = self.once(frame, interface)?;
            if !self.memory.has_missed()? {
                return Ok(outcome);
            }
        }
    }

    fn once(&mut self, frame: &[u8], interface: u32) -> Result<Outcome, DryRunError> {
        let mut out = vec![0; frame.len() + ROOM];
        let context = context(frame.len() as u32, interface);
        let options = TestRunOptions {
            data_in: Some(frame),
            data_out: Some(&mut out),
            ctx_in: Some(&context),
            ..TestRunOptions::default()
        };
        let program = object::xdp(&mut self.programs)?;
        let result = program.test_run(options).map_err(DryRunError::Run)?;
        out.truncate(result.data_size_out as usize);
        let action = match result.return_value {
            2 => Action::Pass,
            3 => Action::Transmit,
            4 => Action::Redirect,
            _ => Action::Drop,
        };
        let now: BTreeMap<_, _> = counters::read(&self.stats).into_iter().collect();
        let new = now.iter().filter(|(reason, count)| self.counted.get(reason) != Some(count));
        let counted = new.map(|(reason, _)| *reason).collect();
        self.counted = now;
        Ok(Outcome { action, frame: out, counted })
    }
}

/// Bytes that an answer or a tunnel's header may add to a frame.
const ROOM: usize = 256;

/// `struct xdp_md` (include/uapi/linux/bpf.h) for a frame without metadata: where it begins and ends, its
/// metadata, the interface it came in by, queue, and the interface it leaves through.
fn context(length: u32, interface: u32) -> [u8; 24] {
    let mut bytes = [0; 24];
    for (to, number) in bytes.chunks_exact_mut(4).zip([0, length, 0, interface, 0, 0]) {
        to.copy_from_slice(&number.to_ne_bytes());
    }
    bytes
}
