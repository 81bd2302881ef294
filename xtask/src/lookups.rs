//! Patches the eBPF object so that slow-path map lookups share one call site, which shortens load time.
//!
//! See `look_up` in `kube-vip-ebpf/src/helpers.rs` for the reason. Doing this in the source would mean choosing the
//! variant at every lookup.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use object::{File, Object as _, ObjectSection as _, ObjectSymbol as _, SymbolKind};

/// Part of the mangled name of the shared lookup function.
const LOOK_UP: &str = "helpers7look_up";

/// Prefix of mangled names: the fast path and the functions that stages call. They are not patched, because their
/// call chains already use the most stack.
const MANGLED_PREFIX: char = '_';

/// Stages whose lookups stay inlined: those that many packets pass, and those whose callers have no stack left for
/// another frame.
const FAST_PATH_STAGES: &[&str] = &[
    "classify",
    "decapsulate",
    "nat",
    "nat_reply",
    "tunnel",
    "begin",
    "prepare",
    "count_handshake",
    "spend_budget",
    "table_slot",
    "cached_flow",
    "cached_handshake",
    "cache_flow",
    "takes_handshake",
    "node_of_address",
    "uncache_flow",
    "has_direct_flow",
];

/// Bytes of an instruction (RFC 9669 §3).
const INSTRUCTION: usize = 8;

/// `call 1`: the helper `bpf_map_lookup_elem`.
const HELPER: [u8; INSTRUCTION] = [0x85, 0, 0, 0, 1, 0, 0, 0];

/// `exit`.
const EXIT: [u8; INSTRUCTION] = [0x95, 0, 0, 0, 0, 0, 0, 0];

/// Opcode of `lddw`, which occupies two instruction slots.
const WIDE: u8 = 0x18;

/// Redirects slow-path calls of `bpf_map_lookup_elem` to the shared function.
pub(crate) fn share(object: &mut [u8]) -> Result<()> {
    let (start, functions) = functions(object).context("reading the eBPF programs")?;
    let found = functions.iter().find(|(name, _)| name.contains(LOOK_UP));
    let (_, look_up) = found.context("the eBPF programs have no function `look_up`")?;
    let text = &mut object[start..];
    ensure!(
        text[look_up.clone()] == [HELPER, EXIT].concat(),
        "`look_up` must contain only the helper call"
    );
    for stage in FAST_PATH_STAGES {
        let is_there = functions.iter().any(|(name, _)| stage_name(name) == *stage);
        ensure!(is_there, "fast-path stage `{stage}` not found in the eBPF object");
    }
    for (name, function) in &functions {
        if name.starts_with(MANGLED_PREFIX) || FAST_PATH_STAGES.contains(&stage_name(name)) {
            continue;
        }
        let mut at = function.start;
        while at < function.end {
            let instruction = &mut text[at..at + INSTRUCTION];
            if instruction == HELPER {
                let distance = (look_up.start as i64 - at as i64) / INSTRUCTION as i64 - 1;
                // A BPF-to-BPF call, relative to the next instruction (RFC 9669 §4.3.3).
                instruction[1] = 0x10;
                instruction[4..].copy_from_slice(&i32::try_from(distance)?.to_le_bytes());
            }
            at += if text[at] == WIDE { 2 * INSTRUCTION } else { INSTRUCTION };
        }
    }
    Ok(())
}

/// Strips the hook prefix and IP version suffix from a stage symbol.
fn stage_name(name: &str) -> &str {
    name.trim_start_matches("tc_").trim_end_matches(['4', '6'])
}

/// A function's name and byte range in its section.
type Function = (String, Range<usize>);

/// The file offset of `.text`, and its functions.
fn functions(object: &[u8]) -> Result<(usize, Vec<Function>)> {
    let file = File::parse(object)?;
    let text = file.section_by_name(".text").context("no section .text")?;
    let (start, _) = text.file_range().context(".text is empty")?;
    let functions = file.symbols().filter(|symbol| {
        symbol.kind() == SymbolKind::Text && symbol.section_index() == Some(text.index())
    });
    let place = |symbol: object::Symbol<'_, '_>| -> Result<_> {
        let (from, size) = (symbol.address() as usize, symbol.size() as usize);
        Ok((symbol.name()?.to_owned(), from..from + size))
    };
    Ok((start as usize, functions.map(place).collect::<Result<_>>()?))
}
