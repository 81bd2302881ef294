//! A static check for 64 KiB pages, because the VM test in `arm.rs` runs only on request.

use anyhow::{Result, ensure};
use aya_obj::Object;
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_RINGBUF;

const PAGE: u32 = 64 << 10;

/// The kernel's rule is in `ringbuf_map_alloc` (kernel/bpf/ringbuf.c).
#[test]
fn ring_buffers_consist_of_whole_pages_of_64_kib() -> Result<()> {
    let mut rings = Object::parse(&super::verifier::object()?)?.maps;
    rings.retain(|_, map| map.map_type() == BPF_MAP_TYPE_RINGBUF as u32);
    ensure!(!rings.is_empty(), "no ring buffer was found");
    for (name, ring) in rings {
        let size = ring.max_entries();
        ensure!(size.is_power_of_two() && size >= PAGE, "{name} has {size} bytes");
    }
    Ok(())
}
