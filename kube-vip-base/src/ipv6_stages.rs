//! Leaves the IPv6 stages out of the eBPF programs, for an agent without an IPv6 address.
//!
//! A load-time constant makes those stages unreachable, but the verifier still reads every function that a program
//! names in a call. That doubles the memory that it needs, and before Linux 6.8 also its steps.

use std::collections::HashMap;

use object::elf::SHT_REL;
use object::read::elf::{ElfFile64, SectionHeader as _};
use object::{
    NativeEndian, Object as _, ObjectSection as _, ObjectSymbol as _, SymbolIndex, SymbolKind,
};

/// The size of an `Elf64_Rel` (elf(5)).
const RELOCATION_SIZE: usize = 16;

/// Where a little-endian `Elf64_Rel` has the index of its symbol: in the upper half of its second word.
const SYMBOL_OFFSET: usize = 12;

/// Returns a copy of the eBPF `object` in which each call of an IPv6 function, such as `nat6`, names its IPv4 twin
/// (`nat4`) instead, so that the loader does not link the IPv6 functions. Returns `None` if the object is not valid
/// ELF.
///
/// The programs must be loaded with `HAS_IPV6` set to 0, so that none of these calls can run.
pub fn unlink(object: &[u8]) -> Option<Vec<u8>> {
    let file = ElfFile64::<NativeEndian>::parse(object).ok()?;
    let twins = ipv4_twins(&file);

    let mut patched = object.to_vec();
    for section in file.sections() {
        // A relocation names the function that a call goes to.
        let has_relocations = section.elf_section_header().sh_type(NativeEndian) == SHT_REL;
        if !has_relocations {
            continue;
        }

        let (start, size) = section.file_range()?;
        let content = patched.get_mut(start as usize..)?.get_mut(..size as usize)?;
        redirect_relocations(content, &twins)?;
    }
    Some(patched)
}

/// Rewrites the content of an ELF relocation section: each relocation whose symbol index is a key of `replacements`
/// gets that key's value instead.
fn redirect_relocations(section: &mut [u8], replacements: &HashMap<u32, u32>) -> Option<()> {
    let (relocations, _) = section.as_chunks_mut::<RELOCATION_SIZE>();
    for relocation in relocations {
        let symbol_field = relocation[SYMBOL_OFFSET..].first_chunk_mut()?;
        let symbol_index = u32::from_le_bytes(*symbol_field);
        if let Some(replacement) = replacements.get(&symbol_index) {
            *symbol_field = replacement.to_le_bytes();
        }
    }
    Some(())
}

/// Maps the symbol index of each global function whose name ends in 6 to that of the function with a 4 instead.
fn ipv4_twins(file: &ElfFile64<'_, NativeEndian>) -> HashMap<u32, u32> {
    let mut functions = HashMap::new();
    for symbol in file.symbols() {
        if symbol.kind() == SymbolKind::Text
            && symbol.is_global()
            && let Ok(name) = symbol.name()
        {
            let SymbolIndex(index) = symbol.index();
            functions.insert(name, index as u32);
        }
    }

    let mut twins = HashMap::new();
    for (name, ipv6_index) in &functions {
        if let Some(stem) = name.strip_suffix('6')
            && let Some(ipv4_index) = functions.get(format!("{stem}4").as_str())
        {
            twins.insert(*ipv6_index, *ipv4_index);
        }
    }
    twins
}
