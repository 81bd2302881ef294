//! Computes the stack usage of the eBPF programs as kernels before 6.8 do.
//!
//! A call chain shares 512 bytes. Those kernels round each frame up to 32 bytes, later ones to 16 (Linux
//! kernel/bpf/verifier.c, `check_max_stack_depth_subprog`), so a program that loads on a new kernel may fail on an
//! old one.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use object::{
    File, Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, SectionKind,
    SymbolKind,
};

/// Stack limit of a call chain (`MAX_BPF_STACK`).
const LIMIT: u32 = 512;

/// Frame sizes are rounded up to a multiple of this.
const FRAME: u32 = 32;

/// Instruction size and register count (RFC 9669 §3).
const INSTRUCTION: usize = 8;
const REGISTERS: usize = 11;
const FRAME_POINTER: usize = 10;

/// Opcodes and instruction classes (RFC 9669 §4 and §5).
const MOVE: u8 = 0xbf;
const ADD: u8 = 0x07;
const CALL: u8 = 0x85;
const WIDE: u8 = 0x18;
const CLASS: u8 = 0x07;
const LOAD: u8 = 0x01;
const STORE: u8 = 0x02;
const STORE_REGISTER: u8 = 0x03;

/// `BPF_PSEUDO_CALL`: the `src_reg` of a BPF-to-BPF call.
const FUNCTION: u8 = 1;

/// A function's section index and offset.
type Location = (usize, u64);

/// A node of the call graph.
#[derive(Debug)]
struct Function {
    name: String,
    /// Frame size in bytes.
    frame: u32,
    calls: Vec<Location>,
}

/// A chain of calls, from the program down.
#[derive(Debug)]
pub(crate) struct Chain {
    /// Total of the rounded frame sizes.
    pub(crate) bytes: u32,
    /// Each function's name and unrounded frame size.
    pub(crate) frames: Vec<(String, u32)>,
}

impl std::fmt::Display for Chain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let frames: Vec<_> =
            self.frames.iter().map(|(name, frame)| format!("{name} {frame}")).collect();
        write!(f, "{} bytes: {}", self.bytes, frames.join(" > "))
    }
}

/// The call chain of each program that uses the most stack.
pub(crate) fn deepest(object: &[u8]) -> Result<Vec<Chain>> {
    let functions = functions(object)?;
    let called: Vec<&Location> = functions.values().flat_map(|function| &function.calls).collect();
    let programs = functions.keys().filter(|place| !called.contains(place));
    programs.map(|place| below(&functions, *place, 0)).collect()
}

/// Fails, naming the call chain, if a program exceeds the stack limit.
pub(crate) fn check(object: &[u8]) -> Result<()> {
    for chain in deepest(object).context("failed to compute eBPF stack usage")? {
        if chain.bytes > LIMIT {
            bail!("stack limit of {LIMIT} bytes exceeded on kernels before 6.8: {chain}");
        }
    }
    Ok(())
}

fn below(functions: &BTreeMap<Location, Function>, place: Location, depth: usize) -> Result<Chain> {
    /// `MAX_CALL_FRAMES`.
    const FRAMES: usize = 8;
    let function = functions.get(&place).with_context(|| format!("no function at {place:?}"))?;
    if depth == FRAMES {
        bail!("call depth exceeds {FRAMES} frames at {}", function.name);
    }
    let mut deepest = Chain { bytes: 0, frames: Vec::new() };
    for call in &function.calls {
        let chain = below(functions, *call, depth + 1)?;
        if chain.bytes > deepest.bytes {
            deepest = chain;
        }
    }
    deepest.bytes += function.frame.max(1).next_multiple_of(FRAME);
    deepest.frames.insert(0, (function.name.clone(), function.frame));
    Ok(deepest)
}

fn functions(object: &[u8]) -> Result<BTreeMap<Location, Function>> {
    let file = File::parse(object)?;
    let mut functions = BTreeMap::new();
    for section in file.sections().filter(|section| section.kind() == SectionKind::Text) {
        let (index, text) = (section.index(), section.data()?);
        let mut targets = BTreeMap::new();
        for (at, relocation) in section.relocations() {
            let RelocationTarget::Symbol(symbol) = relocation.target() else { continue };
            let symbol = file.symbol_by_index(symbol)?;
            let Some(section) = symbol.section_index() else { continue };
            targets.insert(at as usize, (section.0, symbol.address(), symbol.kind()));
        }
        let symbols = file.symbols().filter(|symbol| {
            symbol.kind() == SymbolKind::Text && symbol.section_index() == Some(index)
        });
        for symbol in symbols {
            let (from, to) =
                (symbol.address() as usize, (symbol.address() + symbol.size()) as usize);
            let code = text.get(from..to).context("a function outside of its section")?;
            let mut calls = Vec::new();
            for at in places(code) {
                let instruction = &code[at..at + INSTRUCTION];
                if instruction[0] != CALL || instruction[1] >> 4 != FUNCTION {
                    continue;
                }
                let distance = i64::from(i32::from_le_bytes(instruction[4..].try_into()?)) + 1;
                let place = match targets.get(&(from + at)) {
                    Some((section, address, SymbolKind::Text)) => (*section, *address),
                    // A section symbol: the immediate is relative to the section's start.
                    Some((section, address, _)) => {
                        (*section, address.wrapping_add_signed(distance * INSTRUCTION as i64))
                    }
                    None => {
                        let here = (from + at) as u64;
                        (index.0, here.wrapping_add_signed(distance * INSTRUCTION as i64))
                    }
                };
                calls.push(place);
            }
            calls.sort_unstable();
            calls.dedup();
            let function = Function { name: symbol.name()?.to_owned(), frame: frame(code), calls };
            functions.insert((index.0, symbol.address()), function);
        }
    }
    Ok(functions)
}

/// The byte offset of each instruction.
fn places(code: &[u8]) -> impl Iterator<Item = usize> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let here = at;
        at += if *code.get(here)? == WIDE { 2 * INSTRUCTION } else { INSTRUCTION };
        (here + INSTRUCTION <= code.len()).then_some(here)
    })
}

/// A function's frame size: the lowest offset from the frame pointer that it accesses or takes the address of.
fn frame(code: &[u8]) -> u32 {
    let mut registers: [Option<i64>; REGISTERS] = [None; REGISTERS];
    registers[FRAME_POINTER] = Some(0);
    let mut lowest = 0;
    for at in places(code) {
        let instruction = &code[at..at + INSTRUCTION];
        let (to, from) = ((instruction[1] & 0xf) as usize, (instruction[1] >> 4) as usize);
        let offset = i64::from(i16::from_le_bytes([instruction[2], instruction[3]]));
        let number =
            i32::from_le_bytes([instruction[4], instruction[5], instruction[6], instruction[7]]);
        let reached = match (instruction[0], instruction[0] & CLASS) {
            (MOVE, _) => {
                registers[to] = registers[from];
                None
            }
            (ADD, _) => {
                registers[to] = registers[to].map(|base| base + i64::from(number));
                registers[to]
            }
            (_, LOAD) => {
                let reached = registers[from].map(|base| base + offset);
                registers[to] = None;
                reached
            }
            (_, STORE | STORE_REGISTER) => registers[to].map(|base| base + offset),
            (CALL, _) => {
                registers[..6].fill(None);
                None
            }
            // Jumps change no register.
            (_, 0x05 | 0x06) => None,
            _ => {
                registers[to] = None;
                None
            }
        };
        lowest = lowest.min(reached.unwrap_or(0));
    }
    lowest.unsigned_abs() as u32
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Function, below, frame};

    /// Encodes instructions from opcode, registers (source in the high nibble), offset and immediate.
    fn code(instructions: &[(u8, u8, i16, i32)]) -> Vec<u8> {
        let bytes = |(code, registers, offset, number): &(u8, u8, i16, i32)| {
            [&[*code, *registers], &offset.to_le_bytes()[..], &number.to_le_bytes()[..]].concat()
        };
        instructions.iter().flat_map(bytes).collect()
    }

    #[test]
    fn frame_size_is_the_lowest_stack_offset_used() {
        let stored = (0x7b, 0x1a, -24, 0);
        assert_eq!(frame(&code(&[stored])), 24);
        // A pointer for a helper: r2 = r10; r2 += -40.
        let (copied, moved) = ((0xbf, 0xa2, 0, 0), (0x07, 0x02, 0, -40));
        assert_eq!(frame(&code(&[stored, copied, moved])), 40);
        // Not a stack pointer: r2 = r1; r2 += -64.
        assert_eq!(frame(&code(&[stored, (0xbf, 0x12, 0, 0), (0x07, 0x02, 0, -64)])), 24);
        // Read through the pointer: r3 = *(u64 *)(r2 - 8).
        assert_eq!(frame(&code(&[copied, moved, (0x79, 0x23, -8, 0)])), 48);
    }

    #[test]
    fn the_deepest_call_chain_sums_rounded_frames() {
        let function = |name: &str, frame, calls: &[u64]| Function {
            name: name.to_owned(),
            frame,
            calls: calls.iter().map(|at| (1, *at)).collect(),
        };
        let functions = BTreeMap::from([
            ((1, 0), function("program", 33, &[8, 16])),
            ((1, 8), function("wide", 64, &[])),
            ((1, 16), function("long", 8, &[24])),
            ((1, 24), function("leaf", 0, &[])),
        ]);
        let chain = below(&functions, (1, 0), 0).unwrap();
        assert_eq!(chain.to_string(), "128 bytes: program 33 > wide 64");
        assert!(below(&functions, (1, 4), 0).is_err());
    }
}
