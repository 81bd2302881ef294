//! Runs synthetic packets through a second copy of the XDP program. The copy shares the live configuration maps but
//! writes only to private maps, so it reaches the same verdict without side effects.
//!
//! Existing flows also affect the verdict, so [`flow_state`] copies the relevant entries.

mod flow_state;
mod live;
mod record;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use aya::programs::{ProgramError, ProgramInfo, TestRun as _, TestRunOptions};
use kube_vip_common::stats::{Count, Reason};

use self::flow_state::FlowState;
pub(crate) use self::live::{FlowRecord, Live, TableLookup};
use super::object::{self, LoadError};
use super::pins::{Pins, has_other_object};
use super::records::Flow;
use super::sys::{RawMap, SysError};
use super::xdp_chain::PROGRAM;
use super::{counters, maps};

/// The maps that the programs only read. The exception is `SETTINGS`, which ARP and neighbour discovery update after
/// an agent dies, but dry runs send neither.
const SHARED_MAPS: [&str; 17] = [
    "VIPS",
    "LEASES",
    "FRONTENDS",
    "FRONTEND_IDS",
    "FRONTEND_LIST",
    "SOURCE_RANGES",
    "TABLES",
    "TABLES_SIZED",
    "POOL",
    "POOL_CELLS",
    "BACKENDS",
    "NODES",
    "PEERS",
    "PEER_IPS",
    "UPLINKS",
    "SETTINGS",
    "CLOCK",
];

/// This map is copied instead of shared, because the programs clear it after the agent dies.
const FILTER: &str = "FILTER";

/// Counter maps, which must be as large as the live ones because they use the same ids.
const COUNTER_MAPS: [&str; 2] = ["FRONTEND_STATS", "BACKEND_STATS"];

/// A failure to set up or execute a dry run.
#[derive(Debug, thiserror::Error)]
pub enum DryRunError {
    #[error(
        "no pinned eBPF maps found at {}: bpffs must be mounted at /sys/fs/bpf for the agent \
         (also inside its container), and this command must see the same mount",
        .0.display()
    )]
    NotPinned(PathBuf),
    #[error("the agent's eBPF programs differ from those of this kube-vip binary")]
    Other,
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("failed to test-run the XDP program (requires Linux 5.15 or newer)")]
    Run(#[source] ProgramError),
    /// A map could not be read or written.
    #[error(transparent)]
    Sys(#[from] SysError),
}

/// The XDP verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// `XDP_DROP` or `XDP_ABORTED`.
    Drop,
    /// `XDP_PASS`: passed to the network stack.
    Pass,
    /// `XDP_TX`: sent back through the receiving interface.
    Transmit,
    /// `XDP_REDIRECT`: sent through another interface.
    Redirect,
}

/// The result of running the program on a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub action: Action,
    /// The frame after rewriting.
    pub frame: Vec<u8>,
    /// The counters that the frame incremented.
    pub counted: Vec<Reason>,
}

/// An unattached copy of the XDP program, with its maps.
pub struct DryRun {
    programs: Ebpf,
    live: Live,
    flow_state: FlowState,
    stats: PerCpuArray<MapData, Count>,
    /// The counter values after the previous run.
    counted: BTreeMap<Reason, u64>,
}

impl DryRun {
    /// Loads a copy of the XDP program of the running kube-vip `instance`, for dry runs. With `ipv6` it traces IPv6
    /// flows, and otherwise IPv4 flows. Omitting IPv6 halves the verification time.
    ///
    /// Minimum kernel: 5.15.
    ///
    /// # Errors
    ///
    /// The maps are not pinned, the agent runs different programs, or loading fails.
    pub fn beside(instance: &str, ipv6: bool) -> Result<Self, DryRunError> {
        let directory = Pins::of(instance).map(|pins| pins.maps().clone());
        Self::load(&directory.unwrap_or_else(|| Pins::all().join(instance)), ipv6)
    }

    /// Loads an unattached copy of the XDP program for dry runs. It shares the running agent's configuration maps,
    /// which are pinned in `directory`, and has private copies of the maps that it writes.
    pub fn load(directory: &Path, ipv6: bool) -> Result<Self, DryRunError> {
        let mut programs = load_copy(directory, ipv6)?;
        check_same_program(&mut programs, directory)?;

        // `FILTER` has bitmaps of the addresses that the programs handle. They clear it when they consider the agent
        // dead, so the dry run gets a copy of its own.
        let live_filter = RawMap::open_pinned(&directory.join(FILTER), FILTER)?;
        let own_filter = RawMap::of(maps::owned_fd(&programs, FILTER)?, FILTER)?;
        live_filter.read(|keys, values| own_filter.write(keys, values))?;

        Ok(Self {
            // Reads the running agent's pinned maps.
            live: Live::at(directory),
            flow_state: FlowState::of(directory, &programs, ipv6)?,
            stats: maps::take_typed(&mut programs, "STATS")?,
            // The counters' values after the previous run.
            counted: BTreeMap::new(),
            programs,
        })
    }

    pub fn live(&self) -> &Live {
        &self.live
    }

    /// Simulates the arrival of a frame of `flow` on an interface. The flow must have the IP version given at load
    /// time.
    pub fn run(
        &mut self,
        frame: &[u8],
        flow: &Flow,
        interface: u32,
    ) -> Result<Outcome, DryRunError> {
        self.flow_state.begin(flow)?;
        // The program works on private copies of the flow maps, which start with only this flow's entries. If it turns
        // out to need further entries of the running agent, those are copied, and it runs again.
        loop {
            let outcome = self.run_once(frame, interface)?;
            if !self.flow_state.reload_if_incomplete()? {
                return Ok(outcome);
            }
        }
    }

    /// Runs the program on a frame, with the flow state that has been copied so far.
    fn run_once(&mut self, frame: &[u8], interface: u32) -> Result<Outcome, DryRunError> {
        const XDP_PASS: u32 = 2;
        const XDP_TX: u32 = 3;
        const XDP_REDIRECT: u32 = 4;

        let mut out = vec![0; frame.len() + MAX_GROWTH];
        let context = xdp_context(frame.len() as u32, interface);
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
            XDP_PASS => Action::Pass,
            XDP_TX => Action::Transmit,
            XDP_REDIRECT => Action::Redirect,
            _ => Action::Drop,
        };
        Ok(Outcome { action, frame: out, counted: self.take_changed_counters() })
    }

    /// Returns the programs' counters that have changed since the last call, and remembers all values for the next.
    fn take_changed_counters(&mut self) -> Vec<Reason> {
        let current: BTreeMap<_, _> = counters::read(&self.stats).into_iter().collect();
        let mut changed = Vec::new();
        for (reason, count) in &current {
            if self.counted.get(reason) != Some(count) {
                changed.push(*reason);
            }
        }

        self.counted = current;
        changed
    }
}

/// Loads a copy of the XDP program. It uses the running agent's [`SHARED_MAPS`], which are pinned in `directory`, and
/// gets private maps for the rest.
fn load_copy(directory: &Path, ipv6: bool) -> Result<Ebpf, DryRunError> {
    let mut loader = aya::EbpfLoader::new();
    // A tail call would pass unrelated packets to the next instance's live program.
    object::set_flag(&mut loader, "HAS_TAIL_CALLS", false);

    for name in SHARED_MAPS {
        let path = directory.join(name);
        // Otherwise aya would create and pin the missing map.
        if !path.exists() {
            return Err(DryRunError::NotPinned(directory.to_owned()));
        }
        object::share_map(&mut loader, name, path);
    }

    // The private counters use the same ids as the live ones, and so need the same size.
    for name in COUNTER_MAPS {
        let entries = RawMap::open_pinned(&directory.join(name), name)?.info.max_entries;
        loader.map_max_entries(name, entries);
    }
    // The private flow maps only hold the entries that one packet can touch.
    for name in flow_state::MAPS.into_iter().flatten() {
        loader.map_max_entries(name, flow_state::MAX_ENTRIES);
    }

    Ok(object::load_xdp_alone(&mut loader, ipv6)?)
}

/// Fails if the agent whose maps are pinned in `directory` was built with different eBPF programs than this binary.
fn check_same_program(programs: &mut Ebpf, directory: &Path) -> Result<(), DryRunError> {
    let own = object::xdp(programs)?.info().map_err(DryRunError::Run)?;

    // Compare the tags, which are the kernel's hashes of the instructions. The live program is pinned only if XDP
    // chaining is supported. So `has_other_object` also compares the fingerprint that the agent has recorded, if any.
    let live = ProgramInfo::from_pin(directory.join(PROGRAM));
    let has_other_tag = live.is_ok_and(|live| live.tag() != own.tag());

    if has_other_tag || has_other_object(directory, &object::fingerprint()) {
        let programs_differ = DryRunError::Other;
        return Err(programs_differ);
    }
    Ok(())
}

/// The bytes that a generated reply or a tunnel header may add to a frame.
const MAX_GROWTH: usize = 256;

/// Builds the bytes of `struct xdp_md` (include/uapi/linux/bpf.h) for a frame without metadata.
fn xdp_context(frame_length: u32, ingress_ifindex: u32) -> [u8; 24] {
    let fields = [
        0,            // data
        frame_length, // data_end
        0,            // data_meta
        ingress_ifindex,
        0, // rx_queue_index
        0, // egress_ifindex
    ];

    let mut bytes = [0; 24];
    bytes.copy_from_slice(fields.map(u32::to_ne_bytes).as_flattened());
    bytes
}
