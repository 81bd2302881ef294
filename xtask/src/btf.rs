//! Sorts an object's BTF forward declarations, for reproducible builds.
//!
//! LLVM orders them by memory address (`FixupDerivedTypes` in llvm/lib/Target/BPF/BTFDebug.h).

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use kube_vip_base::btf::{Btf, kind};
use object::{File, Object as _, ObjectSection as _};

const SECTION: &str = ".BTF";

/// The size of `struct btf_type`.
const HEAD: usize = 12;

/// Sorts the forward declarations by name, and their names in the string table.
pub(crate) fn sort_declared(object: &mut [u8]) -> Result<()> {
    let file = File::parse(&*object)?;
    let section = file.section_by_name(SECTION).with_context(|| format!("no section {SECTION}"))?;
    let (at, length) = section.file_range().with_context(|| format!("{SECTION} is empty"))?;
    let (at, length) = (usize::try_from(at)?, usize::try_from(length)?);
    sort(object.get_mut(at..at + length).with_context(|| format!("{SECTION} is truncated"))?)
}

fn sort(btf: &mut [u8]) -> Result<()> {
    let records = Btf::read(btf).with_context(|| format!("invalid {SECTION} section"))?.records;
    let header = number(btf, 4)? as usize;
    let first = header + number(btf, 8)? as usize;
    let names = header + number(btf, 16)? as usize;

    // The offsets of all type references, and the id and offset of each forward declaration.
    let (mut references, mut declared) = (Vec::new(), Vec::new());
    for (id, record) in (1_u32..).zip(records) {
        let data = first + record.data;
        let every =
            |size: usize, from: usize| (0..record.count).map(move |n| data + n * size + from);
        match record.kind {
            kind::INT | kind::ENUM | kind::ENUM64 | kind::FLOAT => {}
            kind::FWD => declared.push((id, data - HEAD)),
            kind::ARRAY => references.extend([data, data + 4]),
            kind::STRUCT | kind::UNION => references.extend(every(12, 4)),
            kind::DATASEC => references.extend(every(12, 0)),
            kind::FUNC_PROTO => references.extend(every(8, 4).chain([data - 4])),
            _ => references.push(data - 4),
        }
    }

    let places: Vec<usize> = declared.iter().map(|(_, at)| *at).collect();
    sort_names(btf, names, &places)?;
    let mut sorted = Vec::new();
    for (id, at) in &declared {
        sorted.push((name(btf, names, *at)?, btf[*at..at + HEAD].to_vec(), *id));
    }
    sorted.sort();
    for at in references {
        let known = number(btf, at)?;
        let Some((name, bytes, _)) = sorted.iter().find(|(.., id)| *id == known) else { continue };
        // Duplicate declarations are indistinguishable, so all references go to the first.
        let first = sorted.iter().position(|it| (&it.0, &it.1) == (name, bytes));
        if let Some((id, _)) = first.and_then(|first| declared.get(first)) {
            btf[at..at + 4].copy_from_slice(&id.to_le_bytes());
        }
    }
    for ((_, at), (_, bytes, _)) in declared.iter().zip(&sorted) {
        btf[*at..at + HEAD].copy_from_slice(bytes);
    }
    Ok(())
}

/// The name of the type at offset `at`.
fn name(btf: &[u8], names: usize, at: usize) -> Result<Vec<u8>> {
    let name = btf.get(names + number(btf, at)? as usize..).unwrap_or_default();
    Ok(name.split(|it| *it == 0).next().unwrap_or_default().to_vec())
}

/// LLVM writes the names that only forward declarations use last, in the order of the types.
fn sort_names(btf: &mut [u8], names: usize, types: &[usize]) -> Result<()> {
    let mut known = BTreeMap::new();
    for at in types {
        known.insert(names + number(btf, *at)? as usize, name(btf, names, *at)?);
    }
    let (mut last, mut from) = (Vec::new(), btf.len());
    for (at, name) in known.into_iter().rev() {
        if at + name.len() + 1 == from {
            from = at;
            last.push((name, at));
        }
    }
    last.sort();
    let mut moved = BTreeMap::new();
    for (name, at) in last {
        btf[from..from + name.len()].copy_from_slice(&name);
        btf[from + name.len()] = 0;
        moved.insert((at - names) as u32, (from - names) as u32);
        from += name.len() + 1;
    }
    for at in types {
        if let Some(to) = moved.get(&number(btf, *at)?) {
            btf[*at..at + 4].copy_from_slice(&to.to_le_bytes());
        }
    }
    Ok(())
}

fn number(btf: &[u8], at: usize) -> Result<u32> {
    let bytes = btf.get(at..at + 4).with_context(|| format!("{SECTION} is truncated"))?;
    Ok(u32::from_le_bytes(bytes.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// BTF with three pointers to the forward declarations with ids 4 to 6.
    fn declared(pointers: [u32; 3], structs: [&str; 3]) -> Vec<u8> {
        let other = if structs[0] == "sock" { "keys" } else { "sock" };
        let names = format!("\0{}\0{other}\0", structs[0]);
        let name = |it: &str| if it == structs[0] { 1_u32 } else { 6 };
        let pointers = pointers.map(|to| [0, 2 << 24, to]);
        let types = [pointers, structs.map(|it| [name(it), kind::FWD << 24, 0])].concat();
        let types: Vec<u8> = types.concat().into_iter().flat_map(u32::to_le_bytes).collect();
        let header = [24, 0, types.len() as u32, types.len() as u32, names.len() as u32];
        let mut btf = kube_vip_base::btf::MAGIC.to_le_bytes().to_vec();
        btf.extend(header.into_iter().flat_map(u32::to_le_bytes));
        [btf, types, names.into_bytes()].concat()
    }

    #[test]
    fn declarations_are_sorted_by_name() {
        // Two pointers refer to one name, and one to the other.
        for (pointers, structs) in [
            ([4, 5, 6], ["sock", "keys", "sock"]),
            ([6, 5, 4], ["sock", "keys", "sock"]),
            ([5, 4, 6], ["keys", "sock", "sock"]),
            ([6, 4, 5], ["keys", "sock", "sock"]),
        ] {
            let mut btf = declared(pointers, structs);
            sort(&mut btf).unwrap();
            assert_eq!(btf, declared([5, 4, 5], ["keys", "sock", "sock"]), "{pointers:?}");
            assert!(sort(&mut btf[..30]).is_err());
        }
    }
}
