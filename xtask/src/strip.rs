//! Strips debug information from an eBPF object, halving its size, and makes it reproducible.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use object::{File, Object as _, ObjectSection as _, ObjectSymbol as _};

use crate::btf;
use crate::progress::note;

/// Candidates for `llvm-objcopy`.
const TOOLS: [&str; 3] = ["/usr/lib/llvm-22/bin/llvm-objcopy", "llvm-objcopy", "rust-objcopy"];

/// The section with function and line information.
const EXT: &str = ".BTF.ext";

/// Size of the `.BTF.ext` header and offset of its `line_info_off` field (Linux Documentation/bpf/btf.rst §4.2). Line
/// information is last in the section.
const HEADER: usize = 32;
const LINES: usize = 16;

/// Whether `llvm-objcopy` is installed.
pub(crate) fn has_tool() -> bool {
    TOOLS.into_iter().any(|tool| Command::new(tool).arg("--version").output().is_ok())
}

/// Returns the object without debug sections, BTF relocations and line information, which would take memory in the
/// agent and the kernel. Without `llvm-objcopy` they stay. The input file is unchanged, for use with `llvm-objdump
/// -dS`.
pub(crate) fn stripped(object: &Path) -> Result<Vec<u8>> {
    let (copy, ext) = (object.with_extension("stripped.o"), object.with_extension("ext"));
    let whole = fs::read(object).with_context(|| format!("failed to read {}", object.display()))?;
    let (mut whole, object) = (numbered(whole)?, &object.with_extension("numbered.o"));
    btf::sort_declared(&mut whole)?;
    fs::write(object, &whole).with_context(|| format!("failed to write {}", object.display()))?;
    fs::write(&ext, without_lines(&whole)?)
        .with_context(|| format!("failed to write {}", ext.display()))?;
    for tool in TOOLS {
        let mut command = Command::new(tool);
        command.args([
            "--strip-debug",
            "--remove-section=.rel.BTF",
            "--remove-section=.rel.BTF.ext",
        ]);
        command.arg(format!("--update-section={EXT}={}", ext.display())).arg(object).arg(&copy);
        if command.output().is_ok_and(|output| output.status.success()) {
            return fs::read(&copy).with_context(|| format!("failed to read {}", copy.display()));
        }
    }
    note("llvm-objcopy is not installed: the objects keep their debugging sections");
    Ok(whole)
}

/// Prefix and length of the hashes in the symbol names of functions and anonymous constants.
const HASHES: [(&[u8], usize); 2] = [(b"17h", 16), (b"anon.", 32)];

/// Replaces symbol hashes, which depend on the checkout path, with sequence numbers.
fn numbered(mut object: Vec<u8>) -> Result<Vec<u8>> {
    for (mark, digits) in HASHES {
        let find = |bytes: &[u8]| bytes.windows(mark.len()).position(|it| it == mark);
        let mut numbers = HashMap::new();
        let file = File::parse(&object[..])?;
        for name in file.symbols().filter_map(|symbol| symbol.name_bytes().ok()) {
            let hash = find(name).and_then(|at| name.get(at + mark.len()..)?.get(..digits));
            if let Some(hash) = hash.filter(|it| it.iter().all(u8::is_ascii_hexdigit)) {
                let next = numbers.len();
                numbers.entry(hash.to_vec()).or_insert(next);
            }
        }
        let mut at = 0;
        while let Some(found) = find(&object[at..]) {
            at += found + mark.len();
            let Some(hash) = object.get_mut(at..at + digits) else { break };
            if let Some(number) = numbers.get(&*hash) {
                hash.copy_from_slice(format!("{number:0digits$x}").as_bytes());
            }
        }
    }
    Ok(object)
}

/// The `.BTF.ext` section without line information.
fn without_lines(object: &[u8]) -> Result<Vec<u8>> {
    let file = File::parse(object)?;
    let section = file.section_by_name(EXT).with_context(|| format!("no section {EXT}"))?;
    let mut ext = section.data()?.to_vec();
    let number = |at: usize| -> Result<usize> {
        let bytes = ext.get(at..at + 4).with_context(|| format!("{EXT} is truncated"))?;
        Ok(u32::from_le_bytes(bytes.try_into()?) as usize)
    };
    let (header, from, length) = (number(4)?, number(LINES)?, number(LINES + 4)?);
    ensure!(
        header == HEADER && header + from + length == ext.len(),
        "{EXT} has an unexpected layout"
    );
    ext.truncate(header + from);
    ext[LINES..HEADER].fill(0);
    Ok(ext)
}
