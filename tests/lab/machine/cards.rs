//! Replaces the veths of lab hosts inside a VM with virtio cards on a qemu hub.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::Machine;
use crate::{Host, Mac};

impl Machine {
    /// Adds a card for each address, with these options of `virtio-net-pci`.
    pub fn cards<'o>(&mut self, cards: impl IntoIterator<Item = (Mac, &'o str)>) {
        for (number, (mac, options)) in cards.into_iter().enumerate() {
            let port = format!("hubport,id=n{number},hubid=0");
            let device = format!("virtio-net-pci,netdev=n{number},mac={mac},{options}");
            self.hardware(&["-netdev", &port, "-device", &device]);
        }
    }
}

/// Replaces each host's `eth0` with the card that has its address.
pub fn plug_cards(hosts: &[&Host]) -> Result<()> {
    for host in hosts {
        host.shell("ip link del eth0")?;
        give_card(host, host.mac(), "eth0")?;
        // qemu's hub stalls a card permanently if it sends while no other card is up, so keep all of them quiet until
        // then.
        host.sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "1")])?;
        host.shell("ip link set eth0 up")?;
    }
    hosts.iter().try_for_each(|host| {
        host.sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "0")])?;
        use_card(host, "eth0")
    })
}

/// Moves the card with that address into a host.
pub fn give_card(host: &Host, mac: Mac, name: &str) -> Result<()> {
    let links = Command::new("ip").args(["-o", "link"]).output()?;
    let links = String::from_utf8_lossy(&links.stdout).into_owned();
    let line = links.lines().find(|line| line.contains(&mac.to_string()));
    let old = line.and_then(|line| line.split(": ").nth(1));
    let old = old.with_context(|| format!("no card {mac}:\n{links}"))?;
    let pid = host.holder().to_string();
    let mut give = Command::new("ip");
    let given = give.args(["link", "set", old, "netns", &pid, "name", name]).status()?;
    ensure!(given.success(), "failed to move {old} into the host");
    Ok(())
}

/// Gives a card the host's addresses.
pub fn use_card(host: &Host, name: &str) -> Result<()> {
    let (v4, v6) = (host.v4(), host.v6());
    host.shell(&format!(
        "ip link set {name} up; ip addr add {v4}/24 dev {name}; ip addr add {v6}/64 dev {name} nodad"
    ))?;
    Ok(())
}
