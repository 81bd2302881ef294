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
    drafts: PerCpuArray<MapData, CapturedPacket>,
    ring: AsyncFd<RingBuf<MapData>>,
    pattern: u32,
    started: u64,
    lost_earlier: u64,
    /// The control map's pin and id.
    pin: (PathBuf, u32),
    /// A ring buffer has one consumer.
    _lock: File,
}

fn open(path: &Path) -> Result<MapData> {
    MapData::from_pin(path).with_context(|| format!("failed to open {}", path.display()))
}

impl Capture {
    /// The kernel skips most frames that do not contain `address`.
    pub(crate) fn start(instance: &str, address: Option<IpAddr>) -> Result<Self> {
        let pins = Pins::of(instance).filter(|it| it.maps().exists());
        let path =
            pins.as_ref().ok_or_else(|| DryRunError::NotPinned(Pins::all().join(instance)))?.maps();
        ensure!(
            !has_other_object(path, &object::fingerprint()),
            "{}; use the agent's binary",
            DryRunError::Other
        );
        let lock =
            File::open(path).with_context(|| format!("failed to open {}", path.display()))?;
        lock.try_lock().context("another capture is running; stop it first")?;
        let control = open(&path.join(PIN))?;
        let mut capture = Self {
            pin: (path.join(PIN), control.info()?.id()),
            control: Map::Array(control).try_into()?,
            drafts: Map::PerCpuArray(open(&path.join("CAPTURE_DRAFT"))?).try_into()?,
            ring: sys::poll(RingBuf::try_from(Map::RingBuf(open(&path.join("CAPTURED"))?))?)?,
            pattern: match address {
                None => 0,
                Some(IpAddr::V4(address)) => address.to_bits().to_be(),
                Some(IpAddr::V6(address)) => (address.to_bits() as u32).to_be(),
            },
            started: boot_time(),
            lost_earlier: 0,
            _lock: lock,
        };
        while capture.ring.get_mut().next().is_some() {}
        capture.lost_earlier = capture.lost()?;
        capture.renew()?;
        Ok(capture)
    }

    /// Must be called at least once a second.
    pub(crate) fn renew(&mut self) -> Result<()> {
        let id = open(&self.pin.0).ok().and_then(|map| map.info().ok()).map(|info| info.id());
        ensure!(
            id == Some(self.pin.1),
            "the data plane was removed or replaced; start the capture again"
        );
        let control =
            CaptureControl { until: boot_time() + LIFETIME_NS, pattern: self.pattern, pad: 0 };
        self.control.set(0, control, 0).context("failed to switch capturing on")
    }

    pub(crate) async fn next(&mut self) -> Result<CapturedPacket> {
        loop {
            let mut ready = self.ring.readable_mut().await?;
            let packet =
                ready.get_inner_mut().next().map(|bytes| sys::read::<CapturedPacket>(&bytes));
            match packet {
                // A packet that was in flight at the start still has an earlier capture's first half.
                Some(Some(packet)) if packet.time >= self.started => return Ok(packet),
                Some(_) => {}
                None => ready.clear_ready(),
            }
        }
    }

    /// The number of records that did not fit into the ring buffer.
    pub(crate) fn lost(&self) -> Result<u64> {
        Ok(self.drafts.get(&0, 0)?.iter().map(|it| it.lost).sum::<u64>() - self.lost_earlier)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // On failure, the capture expires.
        let _ = self.control.set(0, CaptureControl::default(), 0);
    }
}
