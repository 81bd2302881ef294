//! Checks the size and segment alignment of a release binary.

use anyhow::{Result, ensure};
use object::{Object as _, ObjectSegment as _};

use super::target::Target;
use crate::progress::size;

pub(super) fn check(program: &[u8], target: Target) -> Result<()> {
    check_size(program.len(), target)?;
    let largest_page = match target {
        Target::Arm64 => 64 << 10,
        Target::Amd64 | Target::Armv7 => 4 << 10,
    };
    check_alignment(program, largest_page)
}

fn check_size(bytes: usize, target: Target) -> Result<()> {
    let limit: usize = match target {
        Target::Amd64 | Target::Arm64 => 24 << 20,
        // Above 16 MiB, GNU ld 2.40 drops the Thumb bit of the C library's IFUNC resolvers, and the binary crashes.
        Target::Armv7 => 15 << 20,
    };
    ensure!(
        bytes < limit,
        "its size is {} and must be under {}; see [profile.release] in Cargo.toml",
        size(bytes as u64),
        size(limit as u64)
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
    fn a_binary_at_the_size_limit_is_rejected() {
        for (target, mib) in [(Target::Amd64, 24), (Target::Arm64, 24), (Target::Armv7, 15)] {
            check_size((mib << 20) - 1, target).unwrap();
            let error = check(&vec![0; mib << 20], target).unwrap_err().to_string();
            assert!(error.contains(&format!("must be under {mib}")), "{error}");
        }
    }

    #[test]
    fn a_program_linked_for_smaller_pages_is_refused() {
        let program = std::fs::read("/proc/self/exe").unwrap();
        check_alignment(&program, 4 << 10).unwrap();
        assert!(check_alignment(&program, 1 << 30).is_err());
    }
}
