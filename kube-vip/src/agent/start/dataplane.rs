//! Opens the data plane with its fence closed.

use std::collections::BTreeMap;
use std::path::Path;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use crate::agent::conflict_detection::ConflictDetector;
use crate::agent::preload::{Preload, likely_hook};
use crate::agent::rollback::Rollback;
use crate::config::Config;
use crate::drivers::addresses::Addresses;
use crate::drivers::dataplane::ebpf::attach::egress_attach_error;
use crate::drivers::dataplane::ebpf::hidden_pins;
use crate::drivers::dataplane::{ClockWriter, Driver, PreloadedPrograms, Sysctls};
use crate::plan::HeldAddress;
use crate::sources::links::Links;

/// Interface indexes by name.
type Uplinks = BTreeMap<String, u32>;

/// A host that answers for no elected VIP yet.
pub(super) struct FencedHost {
    pub(super) sysctls: Sysctls,
    pub(super) conflict_detector: Option<ConflictDetector>,
    pub(super) clock_writer: ClockWriter,
    pub(super) dataplane: Rollback,
    pub(super) addresses: Addresses,
    /// The eBPF data plane is that of a previous agent.
    pub(super) is_inherited: bool,
}

impl FencedHost {
    /// Opens the data plane, with eBPF if possible and otherwise with nftables. Then fences the elected VIPs: the host
    /// does not answer ARP or neighbour discovery for them until it owns them.
    ///
    /// `has_lease` means that a Kubernetes Lease elects the owner. `needs_programs` is set in an upgrade from an agent
    /// with eBPF programs, and makes a failure to load them an error.
    pub(super) async fn open(
        config: &Config,
        links: &Links,
        dir: &Path,
        preload: &mut Preload,
        has_lease: bool,
        needs_programs: bool,
    ) -> anyhow::Result<Self> {
        let preloaded = preload.programs().await;
        let mut addresses = Addresses::new(&config.instance);

        // The kernel would answer for a killed agent's addresses that the new fence does not cover, so remove those.
        remove_unfenced(&mut addresses, config).await;

        let uplinks = uplinks(config, links);
        let driver = open_driver(config, links, &uplinks, preloaded, needs_programs).await?;

        // `Rollback` wraps the driver, and closes it again if the start fails.
        let mut dataplane = Rollback::new(driver, &config.vips, links);

        // The agent shows that it is alive by writing the time to an eBPF map. Until it does, the programs report to
        // peers that no agent is running.
        let mut clock_writer = dataplane.clock_writer();
        clock_writer.set()?;

        // Conflict detection is skipped if the data plane is inherited, because the previous agent has done it. With a
        // Lease, the detector is started even then: it skips the VIPs that the Lease records as checked.
        let has_ebpf = dataplane.unavailable.is_none();
        let is_inherited = has_ebpf && !dataplane.started_empty();
        let detects_conflicts = has_lease || !is_inherited;
        let conflict_detector = detects_conflicts.then(|| ConflictDetector::start(config, links));

        // If the VIPs can fail over, the nftables rules get a limited lifetime, so that they do not outlive a dead
        // agent.
        if config.election.fails_over() {
            dataplane.expire_rules();
        }

        // With the nftables data plane, stop answering ARP and neighbour discovery for the elected VIPs at once.
        dataplane.silence(uplinks, config.vips.elected())?;

        let sysctls = open_sysctls(dir, config, &dataplane);
        Ok(Self { sysctls, conflict_detector, clock_writer, dataplane, addresses, is_inherited })
    }

    /// Makes the drivers update the main loop's `heartbeat` during long changes, so that the agent does not seem to
    /// hang.
    pub(super) fn report_progress_to(&mut self, heartbeat: watch::Sender<Instant>) {
        self.addresses.set_progress(heartbeat.clone());
        self.dataplane.set_progress(move || {
            heartbeat.send_replace(Instant::now());
        });
    }
}

/// Opens the data plane's driver with eBPF, and falls back to nftables if the host does not allow that. With
/// `needs_programs`, a failure to load the eBPF programs is an error instead. That applies only to loading: if the
/// programs cannot be attached on this host, it always falls back.
async fn open_driver(
    config: &Config,
    links: &Links,
    uplinks: &Uplinks,
    preloaded: Option<PreloadedPrograms>,
    needs_programs: bool,
) -> anyhow::Result<Driver> {
    if let Some(reason) = ebpf_obstacle(config, uplinks).await {
        // Unload the unused programs before the fallback is opened.
        drop(preloaded);
        return Ok(Driver::without_ebpf(&config.instance, reason));
    }

    let has_load_balancers = !config.load_balancers.is_empty() || !config.services.is_empty();
    let hook = likely_hook(config.xdp_mode, has_load_balancers, config.interfaces(), links);
    match Driver::with_ebpf(hook, &config.instance, &config.limits, preloaded) {
        Ok(driver) => Ok(driver),
        Err(reason) if needs_programs => anyhow::bail!("eBPF is unavailable: {reason}"),
        Err(reason) => Ok(Driver::without_ebpf(&config.instance, reason)),
    }
}

/// Opens the record of the sysctls that this instance has changed. They are restored at once, unless the nftables data
/// plane is in use.
fn open_sysctls(dir: &Path, config: &Config, dataplane: &Driver) -> Sysctls {
    let mut sysctls = Sysctls::new(dir, &config.instance);
    let uses_nftables = dataplane.has_rules();
    if !uses_nftables {
        // An earlier agent may have used nftables, and switched forwarding on. `close` restores the original values,
        // and leaves the record empty and usable.
        sysctls.close();
    }
    sysctls
}

fn uplinks(config: &Config, links: &Links) -> Uplinks {
    config.interfaces().filter_map(|name| Some((name.clone(), links.get(name)?.index))).collect()
}

/// Why the eBPF programs cannot be used, even if they load.
async fn ebpf_obstacle(config: &Config, uplinks: &Uplinks) -> Option<String> {
    if let Some(reason) = hidden_pins::find(&config.instance, uplinks.values().copied()).await {
        return Some(reason.to_owned());
    }
    uplinks.iter().find_map(|(name, index)| egress_attach_error(name, *index))
}

/// Removes the addresses that a killed agent has left, unless the new fence will cover them. The fence keeps the kernel
/// from answering ARP for VIPs that this host does not own, so this must run while the killed agent's fence is still in
/// place.
///
/// Does nothing if all VIPs are routed, or if they never fail over.
async fn remove_unfenced(addresses: &mut Addresses, config: &Config) {
    if config.is_only_routed() || !config.election.fails_over() {
        return;
    }

    for error in addresses.retain(|held| will_be_fenced(config, held)).await.errors {
        warn!("{error}");
    }
}

/// Whether the new agent will control the ARP and neighbour discovery answers for this address: it is still a VIP, and
/// is on an uplink or on a device of its own.
fn will_be_fenced(config: &Config, HeldAddress { interface, address }: &HeldAddress) -> bool {
    let has_own_device = config.vips.macvlan(address).is_some() || config.tunnel(address).is_some();
    let is_on_uplink = config.interfaces().any(|name| name == interface.as_str());
    config.vips.contains(address) && (has_own_device || is_on_uplink)
}
