//! Looks for an owner whose cluster cannot be reached, before this host begins a cluster of its own.
//!
//! The state directory of a host that was reinstalled is empty, and whoever it should ask may not be
//! known yet or be cut off. An owner answers for its VIPs all the same: to everybody on its network.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kube_vip_quorum::node::Lookout;

use crate::config::Config;
use crate::host::{PacketSocket, Wire as _, frames};
use crate::observe::conflicts::Claim;
use crate::source::links;
use crate::view::Mac;

/// Questions and the time for their answers. Who takes over from a lost owner needs less than all of it.
const QUESTIONS: u32 = 5;
const PERIOD: Duration = Duration::from_millis(100);

/// The VIPs of one cluster need not all be asked for.
const ENOUGH: usize = 32;

/// The last claim that the kernel programs have told of. Where they run, no socket sees such frames.
#[derive(Clone, Debug, Default)]
pub(super) struct Heard(Arc<Mutex<Option<(Instant, Claim)>>>);

impl Heard {
    pub(super) fn note(&self, claim: &Claim) {
        let now = Instant::now();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, claim.clone()));
    }

    fn since(&self, start: Instant) -> Option<(IpAddr, Mac)> {
        let heard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        heard.as_ref().filter(|(at, _)| *at >= start).map(|(_, it)| (it.address, it.mac))
    }
}

/// Asks on the first uplink who has the VIPs.
pub(super) fn on(config: &Config, heard: &Heard) -> Lookout {
    let (interface, heard) = (config.interface.clone(), heard.clone());
    let vips: Arc<[IpAddr]> = config.vips.addresses().take(ENOUGH).copied().collect();
    Lookout::new(move || {
        let (interface, vips, heard) = (interface.clone(), Arc::clone(&vips), heard.clone());
        Box::pin(async move {
            match look(&interface, vips, &heard).await {
                Ok(found) => found.map(|(vip, mac)| format!("{mac} answers for {vip}")),
                Err(error) => Some(format!("cannot ask who owns the virtual IPs: {error:#}")),
            }
        })
    })
}

async fn look(
    interface: &str,
    vips: Arc<[IpAddr]>,
    heard: &Heard,
) -> anyhow::Result<Option<(IpAddr, Mac)>> {
    let links = links::snapshot().await?;
    let link = links.get(interface).with_context(|| format!("there is no {interface}"))?;
    let (index, mac, start) = (link.index, link.mac, Instant::now());
    let answer = tokio::task::spawn_blocking(move || ask(index, mac, &vips)).await??;
    Ok(answer.or_else(|| heard.since(start)))
}

fn ask(interface: u32, mac: Mac, vips: &[IpAddr]) -> io::Result<Option<(IpAddr, Mac)>> {
    let mut socket = PacketSocket::open_listening()?;
    let mut buffer = [0; 128];
    for _ in 0..QUESTIONS {
        for vip in vips {
            socket.send(interface, &frames::probe(mac, *vip))?;
        }
        let end = Instant::now() + PERIOD;
        while let left = end.saturating_duration_since(Instant::now())
            && !left.is_zero()
        {
            let frame = socket.receive(&mut buffer, left)?;
            let claim =
                frame.and_then(frames::claim).filter(|(vip, at)| vips.contains(vip) && *at != mac);
            if claim.is_some() {
                return Ok(claim);
            }
        }
    }
    Ok(None)
}
