//! Switches packet capture on in a running data plane, and reads its records.

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use aya::maps::{Array, Map, MapData, PerCpuArray, RingBuf};
use kube_vip_common::capture::{CaptureControl, CapturedPacket};
use tokio::io::unix::AsyncFd;

use super::dry_run::DryRunError;
use super::pins::{Pins, has_other_object};
use super::{object, sys};
use crate::linux::boot_time;

/// The programs stop capturing this long after the last renewal, in case the reader is killed.
const LIFETIME_NS: u64 = 2_000_000_000;

/// The ELF section of the switch, and its pin. Loading the programs resets it until the next renewal.
pub(super) const SECTION: &str = ".data.capture";
pub(super) const PIN: &str = "CAPTURE";

pub(crate) struct Capture {
    control: Array<MapData, CaptureControl>,
    /// Each CPU's scratch record, in which the programs also count the lost records.
    scratch_records: PerCpuArray<MapData, CapturedPacket>,
    ring: AsyncFd<RingBuf<MapData>>,
    pattern: u32,
    started: u64,
    lost_earlier: u64,
    control_pin: PathBuf,
    control_id: u32,
    /// A ring buffer has one consumer.
    _lock: File,
}

fn open(path: &Path) -> Result<MapData> {
    MapData::from_pin(path).with_context(|| format!("failed to open {}", path.display()))
}

/// The directory in which an instance's maps are pinned. Fails if there is none, or if the instance runs the programs
/// of another build.
fn find_map_directory(instance: &str) -> Result<PathBuf> {
    let Some(pins) = Pins::of(instance).filter(|pins| pins.maps().exists()) else {
        let instance_directory = Pins::all().join(instance);
        return Err(DryRunError::NotPinned(instance_directory).into());
    };

    let runs_other_programs = has_other_object(pins.maps(), &object::fingerprint());
    // Dry runs fail for the same reasons, so their messages are reused.
    let programs_differ = DryRunError::Other;
    ensure!(!runs_other_programs, "{programs_differ}; use the agent's binary");
    Ok(pins.maps().clone())
}

/// Excludes other captures until the returned file is closed, because the ring buffer can have only one consumer.
fn lock_capture(directory: &Path) -> Result<File> {
    let lock =
        File::open(directory).with_context(|| format!("failed to open {}", directory.display()))?;
    lock.try_lock().context("another capture is running; stop it first")?;
    Ok(lock)
}

/// The value by which the programs preselect the frames to capture: the last four bytes of `address`, in network order.
/// Without an address it is 0, which matches all frames.
fn pattern(address: Option<IpAddr>) -> u32 {
    match address {
        None => 0,
        Some(IpAddr::V4(address)) => address.to_bits().to_be(),
        Some(IpAddr::V6(address)) => (address.to_bits() as u32).to_be(),
    }
}

impl Capture {
    /// Switches capturing on in an instance's data plane. The kernel skips most frames that do not contain `address`.
    pub(crate) fn start(instance: &str, address: Option<IpAddr>) -> Result<Self> {
        let directory = find_map_directory(instance)?;
        let lock = lock_capture(&directory)?;

        // `control` switches capturing on, and `ring` carries the packets. The programs build each packet in a per-CPU
        // scratch record, which also counts the packets that were lost.
        let control_pin = directory.join(PIN);
        let control = open(&control_pin)?;
        let control_id = control.info()?.id();
        let control = Map::Array(control).try_into()?;
        let scratch_records =
            Map::PerCpuArray(open(&directory.join("CAPTURE_DRAFT"))?).try_into()?;
        let ring = RingBuf::try_from(Map::RingBuf(open(&directory.join("CAPTURED"))?))?;

        let mut capture = Self {
            control,
            scratch_records,
            ring: sys::poll(ring)?,
            pattern: pattern(address),
            started: boot_time(),
            lost_earlier: 0,
            control_pin,
            control_id,
            _lock: lock,
        };

        // Discard the packets that an earlier capture has left, and exclude its losses from the count.
        while capture.ring.get_mut().next().is_some() {}
        capture.lost_earlier = capture.lost()?;

        // Capturing stays on only until a deadline, in case this process is killed. Set the first deadline.
        capture.renew()?;
        Ok(capture)
    }

    /// Keeps capturing on for another [`LIFETIME_NS`]. Must be called at least once a second. Fails if the pinned
    /// control map is no longer the one with which the capture started.
    pub(crate) fn renew(&mut self) -> Result<()> {
        let pinned_control = open(&self.control_pin).ok().and_then(|map| map.info().ok());
        ensure!(
            pinned_control.is_some_and(|info| info.id() == self.control_id),
            "the data plane was removed or replaced; start the capture again"
        );

        let control =
            CaptureControl { until: boot_time() + LIFETIME_NS, pattern: self.pattern, pad: 0 };
        self.control.set(0, &control, 0).context("failed to switch capturing on")
    }

    /// Waits for the next packet of this capture.
    pub(crate) async fn next(&mut self) -> Result<CapturedPacket> {
        loop {
            let mut ready = self.ring.readable_mut().await?;
            let record =
                ready.get_inner_mut().next().map(|bytes| sys::read::<CapturedPacket>(&bytes));
            let Some(packet) = record else {
                // The ring buffer is empty.
                ready.clear_ready();
                continue;
            };

            // Skip a truncated record, or one that the programs began for an earlier capture.
            if let Some(packet) = packet
                && packet.time >= self.started
            {
                return Ok(packet);
            }
        }
    }

    /// The number of records that did not fit into the ring buffer.
    pub(crate) fn lost(&self) -> Result<u64> {
        let per_cpu = self.scratch_records.get(&0, 0)?;
        let total: u64 = per_cpu.iter().map(|draft| draft.lost).sum();
        Ok(total - self.lost_earlier)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // On failure, the capture expires.
        let _ = self.control.set(0, &CaptureControl::default(), 0);
    }
}
