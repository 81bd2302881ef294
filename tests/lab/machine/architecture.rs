//! What differs where a machine's processor is of another kind than this one's.

use anyhow::{Result, bail};

/// A kind of processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Architecture {
    /// This machine's.
    Amd64,
    Arm64,
    Armv7,
}

impl Architecture {
    /// A kernel's name says it after its version: `6.12-arm64`.
    pub(super) fn of(kernel: &str) -> Result<Self> {
        match kernel.split('-').nth(1) {
            None => Ok(Self::Amd64),
            Some("arm64") => Ok(Self::Arm64),
            Some("armv7") => Ok(Self::Armv7),
            Some(other) => bail!("there are no machines of the architecture {other}"),
        }
    }

    /// The virtual machine that is of this kind, in qemu's words.
    pub(super) fn qemu(self) -> &'static [&'static str] {
        match self {
            Self::Amd64 => &["qemu-system-x86_64", "-cpu", "max"],
            // Of those that know pages of every size the simplest to imitate.
            Self::Arm64 => &["qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a76"],
            // A kernel without LPAE cannot reach PCI devices above 4 GiB.
            Self::Armv7 => {
                &["qemu-system-arm", "-machine", "virt,highmem=off", "-cpu", "cortex-a15"]
            }
        }
    }

    /// Its serial line.
    pub(super) fn console(self) -> &'static str {
        match self {
            Self::Amd64 => "ttyS0",
            Self::Arm64 | Self::Armv7 => "ttyAMA0",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernels_name_says_for_what_it_is() {
        for (name, expected) in [
            ("6.1", Architecture::Amd64),
            ("6.12-arm64", Architecture::Arm64),
            ("6.12-arm64-16k", Architecture::Arm64),
        ] {
            assert_eq!(Architecture::of(name).unwrap(), expected, "{name}");
        }
        assert!(Architecture::of("6.12-mips").is_err());
    }
}
