//! Has the kernel programs look things up in maps by one function, wherever not every packet passes.
//!
//! `kube-vip-ebpf/src/helpers.rs` says why. Rust's compiler would have to be told at each place.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use object::{File, Object as _, ObjectSection as _, ObjectSymbol as _, SymbolKind};

/// That function.
const LOOK_UP: &str = "helpers7look_up";

/// What names of functions begin with that are no stages: what every packet passes, and what stages call. These
/// are where the stack is deepest, and keep their look-ups.
const INNER: char = '_';

/// Stages that every packet of some connections passes, for IPv4 and IPv6: through a tunnel, or translated. They
/// keep their look-ups too. With those that a new connection passes, and those that answer questions about a VIP, the
/// kernel would look at the programs for another twentieth of a second.
const BUSY: [&str; 4] = ["decapsulate", "nat", "nat_reply", "tunnel"];

/// Bytes of an instruction (RFC 9669 §3).
const INSTRUCTION: usize = 8;

/// `call 1`: the helper `bpf_map_lookup_elem`.
const HELPER: [u8; INSTRUCTION] = [0x85, 0, 0, 0, 1, 0, 0, 0];

/// `exit`.
const EXIT: [u8; INSTRUCTION] = [0x95, 0, 0, 0, 0, 0, 0, 0];

/// The first half of an instruction of two.
const WIDE: u8 = 0x18;

/// Changes the calls in an object.
///
/// # Errors
/// The object is not what the compiler makes of the sources.
pub(crate) fn share(object: &mut [u8]) -> Result<()> {
    let (start, functions) = functions(object).context("reading the kernel programs")?;
    let found = functions.iter().find(|(name, _)| name.contains(LOOK_UP));
    let (_, look_up) = found.context("the kernel programs have no function `look_up`")?;
    let text = &mut object[start..];
    ensure!(
        text[look_up.clone()] == [HELPER, EXIT].concat(),
        "`look_up` does something else than to call the kernel"
    );
    for stage in BUSY {
        let is_there = functions.iter().any(|(name, _)| of_both(name) == stage);
        ensure!(
            is_there,
            "the kernel programs have no stage `{stage}`, which is to keep its look-ups"
        );
    }
    for (name, function) in &functions {
        if name.starts_with(INNER) || BUSY.contains(&of_both(name)) {
            continue;
        }
        let mut at = function.start;
        while at < function.end {
            let instruction = &mut text[at..at + INSTRUCTION];
            if instruction == HELPER {
                let distance = (look_up.start as i64 - at as i64) / INSTRUCTION as i64 - 1;
                // A call of a function, so many instructions from the next one (RFC 9669 §4.3.3).
                instruction[1] = 0x10;
                instruction[4..].copy_from_slice(&i32::try_from(distance)?.to_le_bytes());
            }
            at += if text[at] == WIDE { 2 * INSTRUCTION } else { INSTRUCTION };
        }
    }
    Ok(())
}

/// What a stage is called for both hooks and IP versions.
fn of_both(name: &str) -> &str {
    name.trim_start_matches("tc_").trim_end_matches(['4', '6'])
}

/// A function's name, and where it is in its section.
type Function = (String, Range<usize>);

/// Where the section of functions begins, and each function in there.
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
