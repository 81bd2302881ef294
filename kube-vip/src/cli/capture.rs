//! `kube-vip capture`: shows the packets that the data plane handles.

use std::fs::{File, Permissions};
use std::io::{IsTerminal as _, Write};
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kube_vip_common::capture::CapturedPacket;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, sleep};

use super::instance::Instance;
use super::{explain, output, runtime};
use crate::drivers::dataplane::ebpf::capture::Capture;
use crate::drivers::dataplane::ebpf::pins::interface_name;
use crate::linux::{boot_time, run_dir};
use crate::status;
use crate::tools::capture::{Decoded, pcapng};

const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// Show the incoming packets that the data plane handles, with its verdicts
///
/// tcpdump misses packets that XDP answers, forwards or drops, and never shows why. Keeps the first 160 bytes of each
/// frame. Replies of local backends are not included; tcpdump sees those. Needs root. Times are UTC.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip capture 192.168.0.75                  One VIP
  kube-vip capture 192.168.0.7 192.168.0.75 -p 80   One client of one port
  kube-vip capture -w vip.pcapng                 Verdicts become packet comments
  kube-vip capture -w - | tshark -r -")]
pub(super) struct CaptureCommand {
    /// Only packets with all these addresses of clients, VIPs or backends; put the rarest first
    #[arg(value_name = "ADDRESS")]
    addresses: Vec<IpAddr>,
    /// Only packets with this TCP or UDP port
    #[arg(short, long)]
    port: Option<u16>,
    /// Stop after this many packets
    #[arg(short, long, default_value_t = 1000)]
    count: u64,
    /// Stop after this many seconds
    #[arg(short, long, default_value_t = 60)]
    seconds: u32,
    /// Write pcapng to this file, or to standard output with -
    #[arg(short, long, value_name = "FILE")]
    write: Option<PathBuf>,
    #[command(flatten)]
    instance: Instance,
}

impl CaptureCommand {
    /// Runs `kube-vip capture`. Writes pcapng to the file of `--write`, or to standard output for `-`; without that
    /// flag, prints text. Fails unless the agent uses the eBPF data plane.
    pub(super) fn run(self) -> Result<()> {
        let instance = self.instance.name(&run_dir());
        let brief = status::fetch_brief(&run_dir(), &instance)?;
        explain::ensure_ebpf(&brief.status)?;

        if let Some(path) = &self.write
            && path.as_os_str() != "-"
        {
            let mut file = create_private_file(path)?;
            return runtime::run(self.capture(&instance, &mut file));
        }

        if self.write.is_some() {
            ensure!(
                !std::io::stdout().is_terminal(),
                "pcapng is binary; redirect the output or name a file"
            );
        }
        output::stream(|out| runtime::run(self.capture(&instance, out)))
    }

    /// Writes matching packets to `out` until `--count` or `--seconds` is reached, or until SIGINT. Then prints how
    /// many packets were captured and lost.
    async fn capture(&self, instance: &str, out: &mut dyn Write) -> Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        // The eBPF programs filter by only one address. `format` applies the rest of the filter.
        let mut capture = Capture::start(instance, self.addresses.first().copied())?;
        let booted_at = unix_time_of_boot();

        if self.write.is_some() {
            write(out, &pcapng::header())?;
        }
        output::note(&format!("capturing up to {} packets for {} s", self.count, self.seconds));

        let mut count = 0;
        // The eBPF programs stop capturing unless the request is renewed regularly.
        let mut renewal = interval(RENEW_INTERVAL);
        let mut deadline = std::pin::pin!(sleep(Duration::from_secs(self.seconds.into())));
        while count < self.count {
            let packet = tokio::select! {
                () = &mut deadline => break,
                _ = interrupt.recv() => break,
                _ = renewal.tick() => {
                    capture.renew()?;
                    continue;
                }
                packet = capture.next() => packet?,
            };

            let unix_time = booted_at + Duration::from_nanos(packet.time);
            if let Some(record) = self.format(&packet, unix_time) {
                write(out, &record)?;
                count += 1;
            }
        }

        output::note(&format!("{count} captured, {} lost to a full buffer", capture.lost()?));
        Ok(())
    }

    /// Formats a packet as a pcapng block or a line of text. Returns `None` if it does not match the filter.
    fn format(&self, packet: &CapturedPacket, time: Duration) -> Option<Vec<u8>> {
        let decoded = Decoded::new(packet);
        if !decoded.matches(&self.addresses, self.port) {
            return None;
        }

        let interface =
            interface_name(packet.ifindex).unwrap_or_else(|| packet.ifindex.to_string());
        let [frame, _rewritten_frame] = &packet.frames;
        let verdict = decoded.verdict();
        if self.write.is_some() {
            return Some(pcapng::packet(time, frame, &format!("{interface}: {verdict}")));
        }

        let clock = time_of_day(time);
        let line = format!(
            "{clock} {interface} {}, {} bytes: {verdict}\n",
            decoded.headers(),
            frame.length
        );
        Some(line.into_bytes())
    }
}

/// Creates or truncates a file that only its owner may read, because packets can hold secrets.
fn create_private_file(path: &Path) -> Result<File> {
    const PRIVATE: u32 = 0o600;

    let file = File::options().write(true).create(true).truncate(true).mode(PRIVATE).open(path);
    let file = file.with_context(|| format!("failed to create {}", path.display()))?;

    // Opening leaves the mode of an existing file as it is. A pipe or device must keep its own.
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.permissions().mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(PRIVATE)).with_context(|| {
            format!("failed to make {} private; choose another file", path.display())
        })?;
    }
    Ok(file)
}

/// When this host booted, as a time since the Unix epoch. The eBPF programs stamp packets with the time since then.
fn unix_time_of_boot() -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_nanos(boot_time()))
}

fn write(out: &mut dyn Write, bytes: &[u8]) -> Result<()> {
    out.write_all(bytes).and_then(|()| out.flush()).context("failed to write the capture")
}

/// Formats a time since the Unix epoch as `HH:MM:SS.microseconds`, in UTC.
fn time_of_day(time: Duration) -> String {
    let seconds = time.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:06}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        time.subsec_micros()
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn an_existing_file_becomes_private() {
        let directory = TempDir::new();
        let path = directory.path().join("packets.pcapng");
        fs::write(&path, "").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();

        let file = create_private_file(&path).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
