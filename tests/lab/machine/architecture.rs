//! Architecture-specific qemu settings.

use anyhow::{Result, bail};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Architecture {
    /// The host's architecture.
    Amd64,
    Arm64,
    Armv7,
}

impl Architecture {
    /// Parses the suffix of a kernel name such as `6.12-arm64`.
    pub(super) fn of(kernel: &str) -> Result<Self> {
        match kernel.split('-').nth(1) {
            None | Some("amd64") => Ok(Self::Amd64),
            Some("arm64") => Ok(Self::Arm64),
            Some("armv7") => Ok(Self::Armv7),
            Some(other) => bail!("unsupported architecture {other}"),
        }
    }

    /// The qemu binary and its machine options.
    pub(super) fn qemu(self) -> &'static [&'static str] {
        match self {
            Self::Amd64 => &["qemu-system-x86_64", "-cpu", "max"],
            // The cheapest CPU to emulate that supports all page sizes.
            Self::Arm64 => &["qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a76"],
            // A kernel without LPAE cannot reach PCI devices above 4 GiB.
            Self::Armv7 => {
                &["qemu-system-arm", "-machine", "virt,highmem=off", "-cpu", "cortex-a15"]
            }
        }
    }

    /// The serial console device.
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
    fn a_kernel_name_gives_its_architecture() {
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
