//! Leaves the IPv6 stages out of the eBPF programs, for an agent without an IPv6 address.
//!
//! A load-time constant makes those stages unreachable, but the verifier still reads every function that a program
//! names in a call. That doubles the memory that it needs, and before Linux 6.8 also its steps.

use std::collections::HashMap;

use object::elf::SHT_REL;
use object::read::elf::{ElfFile64, SectionHeader as _};
use object::{NativeEndian, Object as _, ObjectSection as _, ObjectSymbol as _, SymbolKind};

/// The size of an `Elf64_Rel` (elf(5)).
const RELOCATION_SIZE: usize = 16;

/// Where a little-endian `Elf64_Rel` has the index of its symbol: in the upper half of its second word.
const SYMBOL_OFFSET: usize = 12;

/// Returns a copy of the ELF `object` in which each call of an IPv6 stage, such as `nat6`, names its IPv4 twin instead.
/// The loader then does not link the former. Returns `None` if the object is invalid.
///
/// The programs must be loaded with `HAS_IPV6` set to 0, so that none of these calls can run.
pub fn unlink(object: &[u8]) -> Option<Vec<u8>> {
    let file = ElfFile64::<NativeEndian>::parse(object).ok()?;
    let twins = ipv4_twins(&file);

    let mut patched = object.to_vec();
    for section in file.sections() {
        if section.elf_section_header().sh_type(NativeEndian) != SHT_REL {
            continue;
        }

        let (start, size) = section.file_range()?;
        let content = patched.get_mut(start as usize..)?.get_mut(..size as usize)?;
        let (relocations, _) = content.as_chunks_mut::<RELOCATION_SIZE>();
        for relocation in relocations {
            let symbol = relocation[SYMBOL_OFFSET..].first_chunk_mut()?;
            if let Some(twin) = twins.get(&u32::from_le_bytes(*symbol)) {
                *symbol = twin.to_le_bytes();
            }
        }
    }
    Some(patched)
}

/// Maps the symbol index of each global function whose name ends in 6 to that of the function with a 4 instead.
fn ipv4_twins(file: &ElfFile64<'_, NativeEndian>) -> HashMap<u32, u32> {
    let mut functions = HashMap::new();
    for symbol in file.symbols() {
        if symbol.kind() == SymbolKind::Text
            && symbol.is_global()
            && let Ok(name) = symbol.name()
        {
            functions.insert(name, symbol.index().0 as u32);
        }
    }

    let mut twins = HashMap::new();
    for (name, index) in &functions {
        if let Some(stem) = name.strip_suffix('6')
            && let Some(twin) = functions.get(format!("{stem}4").as_str())
        {
            twins.insert(*index, *twin);
        }
    }
    twins
}
