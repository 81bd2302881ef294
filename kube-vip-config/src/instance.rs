//! Identifiers derived from the instance name, which separates agents on one host.

/// A stable hash (FNV-1a) of the instance name. It marks kernel objects, so that they can be found after a crash.
pub fn tag(instance: &str) -> u32 {
    const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;

    let mut hash = FNV_OFFSET_BASIS;
    for byte in instance.bytes() {
        hash = (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME);
    }
    // Zero means "unmarked".
    hash.max(1)
}

/// Sanitises the instance name for use in file and map names: lowercase, at most 32 characters, and with a dash for
/// anything but ASCII letters and digits.
pub fn file_name(instance: &str) -> String {
    instance
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .take(32)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_are_distinguishable() {
        assert_ne!(tag("control-plane"), tag("services"));
        assert_ne!(tag(""), 0);
    }

    #[test]
    fn file_names_contain_no_dots() {
        assert_eq!(file_name("Rack.1_a"), "rack-1-a");
    }
}
