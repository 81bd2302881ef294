//! Checks that a binary can run in an empty image.

use anyhow::{Context, Result, ensure};
use object::Endianness;
use object::elf::{EM_AARCH64, EM_X86_64, FileHeader64, PT_INTERP};
use object::read::elf::{FileHeader as _, ProgramHeader as _};

/// The OCI architecture of a binary. Fails unless it is statically linked.
pub(super) fn architecture(program: &[u8]) -> Result<&'static str> {
    let header = FileHeader64::<Endianness>::parse(program).context("not a 64-bit ELF binary")?;
    let endian = header.endian()?;
    for part in header.program_headers(endian, program)? {
        ensure!(
            part.p_type(endian) != PT_INTERP,
            "the binary is dynamically linked; `cargo xtask build --release` builds a static one"
        );
    }
    match header.e_machine.get(endian) {
        EM_X86_64 => Ok("amd64"),
        EM_AARCH64 => Ok("arm64"),
        other => anyhow::bail!("unsupported ELF machine type {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_binaries_are_rejected() {
        // The test binary is dynamically linked.
        let program = std::fs::read("/proc/self/exe").unwrap();
        let error = architecture(&program).unwrap_err().to_string();
        assert!(error.contains("dynamically linked"), "{error}");
        assert!(architecture(b"#!/bin/sh\n").is_err());
    }
}
