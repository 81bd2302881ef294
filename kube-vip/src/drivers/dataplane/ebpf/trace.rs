//! Turns on the programs' aya-log tracing if the log filter asks for it, and forwards their records to the log.

use std::thread;
use std::time::Duration;

use aya::{Ebpf, EbpfLoader};
use aya_log::EbpfLogger;
use tracing::{Level, enabled, warn};

const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn is_enabled() -> bool {
    enabled!(target: "kube_vip_ebpf::ingress::trace", Level::TRACE)
}

/// Turns on tracing in the eBPF programs if the log filter asks for it. Otherwise shrinks their unused log buffer.
pub(super) fn configure(loader: &mut EbpfLoader<'_>) {
    if is_enabled() {
        let must_exist = false;
        loader.override_global("TRACES", &1_u8, must_exist);
    } else {
        // aya rounds a ring buffer's size up to one page.
        loader.map_max_entries("AYA_LOGS", 1);
    }
}

/// If tracing is on, passes the eBPF programs' trace records to the log. This uses a thread instead of a task, because
/// programs are loaded outside the async runtime.
pub(super) fn forward(programs: &mut Ebpf) {
    if !is_enabled() {
        return;
    }

    let mut logger = match EbpfLogger::init(programs) {
        Ok(logger) => logger,
        Err(error) => {
            warn!(%error, "failed to read the eBPF trace");
            return;
        }
    };

    thread::spawn(move || {
        loop {
            logger.flush();
            thread::sleep(FLUSH_INTERVAL);
        }
    });
}
