//! Checks the size and segment alignment of a release binary.

use anyhow::{Result, ensure};
use object::{Object as _, ObjectSegment as _};

use super::target::Target;
use crate::progress::size;

/// Above 16 MiB the armv7 program would also crash at its start: GNU ld 2.40 then drops the Thumb bit of
/// the IFUNC resolvers in the C library.
const SIZE_LIMIT: usize = 15 << 20;

pub(super) fn check(program: &[u8], target: Target) -> Result<()> {
    check_size(program.len())?;
    let largest_page = match target {
        Target::Arm64 => 64 << 10,
        Target::Amd64 | Target::Armv7 => 4 << 10,
    };
    check_alignment(program, largest_page)
}

fn check_size(bytes: usize) -> Result<()> {
    ensure!(
        bytes < SIZE_LIMIT,
        "its size is {} and must be under {}; see [profile.release] in Cargo.toml",
        size(bytes as u64),
        size(SIZE_LIMIT as u64)
    );
    Ok(())
}

/// A kernel cannot map segments that are aligned to less than its page size.
fn check_alignment(program: &[u8], page: u64) -> Result<()> {
    for segment in object::File::parse(program)?.segments() {
        let alignment = segment.align();
        ensure!(
            alignment >= page,
            "a segment is aligned to {alignment} bytes, a page has up to {page}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_of_15_mib_is_refused() {
        check_size((15 << 20) - 1).unwrap();
        let error = check(&vec![0; 15 << 20], Target::Amd64).unwrap_err().to_string();
        assert!(error.contains("must be under 15"), "{error}");
    }

    #[test]
    fn a_program_linked_for_smaller_pages_is_refused() {
        let program = std::fs::read("/proc/self/exe").unwrap();
        check_alignment(&program, 4 << 10).unwrap();
        assert!(check_alignment(&program, 1 << 30).is_err());
    }
}
