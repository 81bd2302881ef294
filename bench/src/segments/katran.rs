//! Compares the packet paths with Katran's XDP program, which the user compiles.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::maps::{Array, ArrayOfMaps, HashMap, MapData, PerCpuArray, PerCpuValues};
use aya::programs::Xdp;
use aya::{Ebpf, EbpfLoader};

use super::{
    BATCH, CAPACITY, DELIVER, FORWARD, Flows, HANDSHAKE, MANY, OPEN, Packet, Programs, Subject,
    in_lab, map,
};
use crate::frames::ACK;
use crate::measure::pin;
use crate::report::Row;
use crate::setup::{BACKENDS, backend, port, vip};

pub(super) const PROGRAM: &str = "balancer_ingress";

/// Slots per VIP in Katran's default build.
const RING: u32 = 65537;

pub(crate) fn measure(object: Option<&Path>, quick: bool) -> Result<Vec<Row>> {
    let object = object.context("pass Katran's compiled balancer.bpf.c with --peer")?;
    in_lab(|| compare(object, quick))
}

fn compare(object: &Path, quick: bool) -> Result<Vec<Row>> {
    use Subject::{Egress, Katran, Tc, Xdp};

    let cpu = pin()?;
    let katran = load(object, cpu as u32).with_context(|| object.display().to_string())?;
    let mut programs = Programs::with_connections(Some(katran))?;

    let samples = if quick { 21 } else { 101 };
    let (one, many) = (Flows::Established(1), Flows::Established(MANY));
    let forward = programs.time([Katran, Xdp, Tc], &[FORWARD], one, samples)?;
    // All flows are active: each has sent a packet since its handshake.
    programs.time([Katran], &[FORWARD], many, MANY / BATCH)?;
    programs.time([Xdp], &[DELIVER], many, MANY / BATCH)?;
    let forward_many = programs.time([Katran, Xdp, Tc], &[FORWARD], many, samples)?;
    let deliver = programs.time([Xdp, Tc], &[DELIVER], one, samples)?;
    let offloaded = programs.time([Xdp, Tc], &[Packet::Offloaded], one, samples)?;
    let deliver_many = programs.time([Xdp, Tc], &[DELIVER], many, samples)?;
    let reply = programs.time([Egress], &[Packet::Reply(ACK)], one, samples)?;
    let handshake = programs.time([Xdp, Tc], &HANDSHAKE, Flows::New, samples.min(41))?;
    // A flood keeps the tables full, so that each insert evicts.
    programs.time([Katran, Xdp], &[OPEN], Flows::New, CAPACITY / BATCH)?;
    let syn = programs.time([Katran, Xdp, Tc], &[OPEN], Flows::New, samples)?;

    let mut rows = Vec::new();
    for (name, times) in [
        ("forward, one flow", &forward[..]),
        ("forward, 100,000 flows", &forward_many),
        ("deliver, one flow", &deliver),
        ("deliver, one flow, partial checksum", &offloaded),
        ("deliver, 100,000 flows", &deliver_many),
        ("SYN in a flood", &syn),
        ("SYN, SYN-ACK and last ACK", &handshake),
        ("reply", &reply),
    ] {
        let row =
            |(subject, time): &(Subject, _)| Row::of(format!("{name}: {subject:?}"), "ns", time);
        rows.extend(times.iter().map(row));
    }
    for (name, (_, time), (_, base), target) in [
        ("forward, one flow: TC ÷ XDP", &forward[2], &forward[1], 1.3),
        ("forward, 100,000 flows: TC ÷ Katran", &forward_many[2], &forward_many[0], 0.2),
        ("deliver, one flow: TC ÷ XDP", &deliver[1], &deliver[0], 1.4),
        ("deliver, 100,000 flows: XDP ÷ Katran's forward", &deliver_many[0], &forward_many[0], 0.5),
        ("SYN in a flood: XDP ÷ Katran", &syn[1], &syn[0], 1.3),
        ("reply ÷ Katran's forward of one flow", &reply[0], &forward[0], 0.55),
    ] {
        rows.push(Row::single(name, "×", time.median() / base.median()).at_most(target));
    }
    Ok(rows)
}

/// Katran stops recording flows beyond 125,000 a second, which it counts among its statistics.
pub(super) fn reset_flood_guard(katran: &mut Ebpf) -> Result<()> {
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    let mut stats: PerCpuArray<_, [u64; 2]> = map(katran, "stats")?;
    for index in 0..stats.len() {
        stats.set(index, PerCpuValues::try_from(vec![[0; 2]; cpus.get() as usize])?, 0)?;
    }
    Ok(())
}

/// Loads Katran with two ports of the VIP, ten backends, and a flow table for `cpu`.
fn load(object: &Path, cpu: u32) -> Result<Ebpf> {
    let ports = [port::FORWARD, port::DELIVER_ONE];
    let mut katran = EbpfLoader::new()
        .map_max_entries("ch_rings", ports.len() as u32 * RING)
        .map_max_entries("server_id_map", 1)
        .map_max_entries("fallback_cache", CAPACITY)
        .load_file(object)?;
    let program: &mut Xdp = katran.program_mut(PROGRAM).context(PROGRAM)?.try_into()?;
    program.load()?;

    let padded = |address: IpAddr| {
        let mut bytes = [0; 20];
        if let IpAddr::V4(address) = address {
            bytes[..4].copy_from_slice(&address.octets());
        }
        bytes
    };
    let mut vips: HashMap<_, [u8; 20], [u32; 2]> = map(&mut katran, "vip_map")?;
    for (number, port) in (0..).zip(ports) {
        let (mut key, [high, low]) = (padded(vip(false)), port.to_be_bytes());
        key[16..19].copy_from_slice(&[high, low, 6]);
        vips.insert(&key, &[0, number], 0)?;
    }
    let mut backends: Array<_, [u8; 20]> = map(&mut katran, "reals")?;
    for number in 1..=BACKENDS {
        backends.set(number.into(), &padded(backend(false, number).ip()), 0)?;
    }
    let mut rings: Array<_, u32> = map(&mut katran, "ch_rings")?;
    for slot in 0..rings.len() {
        rings.set(slot, &(1 + slot % u32::from(BACKENDS)), 0)?;
    }
    let flows = katran.take_map("fallback_cache").context("no map fallback_cache")?;
    let flows: HashMap<MapData, [u8; 40], [u64; 2]> = flows.try_into()?;
    map::<ArrayOfMaps<_, _>>(&mut katran, "lru_mapping")?.set(cpu, &flows, 0)?;
    Ok(katran)
}
