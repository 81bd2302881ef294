//! Builds a lab: namespaces first, then the links between them.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::frame::Mac;
use crate::host::{Addresses, Host};
use crate::reaper::Reaper;
use crate::sys;
use crate::topology::{Offloads, Spec, Topology};

/// Marks the errors of steps in which no agent takes part. `cargo xtask test` retries only those.
pub(crate) const SETUP_FAILED: &str = "failed to set up the lab";

/// The virtual addresses tests on one bridge use.
pub const VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 77, 0, 100)),
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100)),
];

/// A virtual address on the hosts' second network.
pub const SIDE_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 200, 100));

/// Hosts joined by links; everything is gone when it is dropped, or when its process dies.
#[derive(Debug)]
pub struct Lab {
    hosts: Vec<Host>,
    wire: Host,
    core: Option<Host>,
    reaper: Reaper,
    offloads: Offloads,
}

impl Lab {
    /// Nodes n1.. and clients c1.. on one bridge.
    pub fn bridge(nodes: usize, clients: usize) -> Result<Self> {
        Self::new(&Topology::bridge(nodes, clients)?)
    }

    /// Like `bridge`, for [native XDP](Topology::native).
    pub fn native(nodes: usize, clients: usize) -> Result<Self> {
        Self::new(&Topology::bridge(nodes, clients)?.native())
    }

    pub fn is_native(&self) -> bool {
        self.offloads == Offloads::Native
    }

    pub fn new(topology: &Topology) -> Result<Self> {
        Self::create(topology).map_err(|error| error.context(SETUP_FAILED))
    }

    fn create(topology: &Topology) -> Result<Self> {
        raise_file_limit();
        let reaper = Reaper::start()?;
        let outside = Addresses::on(255, 0);
        let wire = Host::start(&reaper, "wire", outside)?;
        let core = match topology.routed {
            true => Some(Host::start(&reaper, "core", Addresses::on(1, 1))?),
            false => None,
        };
        let specs = || topology.segments.iter().flatten();
        let hosts = specs()
            .map(|spec| Host::start(&reaper, &spec.name, spec.addresses))
            .collect::<Result<Vec<_>>>()?;
        let lab = Self { hosts, wire, core, reaper, offloads: topology.offloads };
        // New links inherit these sysctls.
        lab.core.iter().try_for_each(|core| before_links(core, true))?;
        lab.hosts
            .iter()
            .zip(specs())
            .try_for_each(|(host, spec)| before_links(host, spec.forwards))?;
        lab.lay_wires(topology)?;
        if let Some(core) = &lab.core {
            lab.set_up_core(core, topology.segments.len())?;
        }
        for (host, spec) in lab.hosts.iter().zip(specs()) {
            set_up_host(host, spec, topology.routed)?;
        }
        lab.hosts.iter().try_for_each(|host| host.await_link("eth0"))?;
        Ok(lab)
    }

    /// Panics if the lab has no such host.
    #[track_caller]
    pub fn host(&self, name: &str) -> &Host {
        let found = self.hosts.iter().chain(&self.core).find(|host| host.name() == name);
        found.unwrap_or_else(|| panic!("the lab has no host {name}: {:?}", self.hosts))
    }

    /// All hosts, in the order of the topology, without the router.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The hosts called n1, n2 ...
    pub fn nodes(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.name().starts_with('n'))
    }

    /// Gives the nodes an IPv4 default route through a host on their link.
    pub fn set_gateway(&self, host: &str) -> Result<()> {
        let command = format!("ip route replace default via {}", self.host(host).v4());
        self.nodes().try_for_each(|node| node.shell(&command).map(drop))
    }

    /// The namespace that holds the bridges. Each bridge port is named after its host.
    pub fn wire(&self) -> &Host {
        &self.wire
    }

    /// The name of the host with this MAC address, or else the address itself.
    pub fn name_of(&self, mac: Mac) -> String {
        let found = self.hosts.iter().find(|host| host.mac() == mac);
        found.map_or_else(|| mac.to_string(), |host| host.name().to_owned())
    }

    pub fn directory(&self) -> &std::path::Path {
        &self.reaper.directory
    }

    /// Starts a host nested in `outer`.
    pub(crate) fn start_in(&self, outer: &Host, name: &str, addresses: Addresses) -> Result<Host> {
        Host::start_in(&self.reaper, outer, name, addresses)
    }

    /// Lets the lab outlive this process. Killing the returned PID tears it down.
    pub fn keep(mut self) -> Result<u32> {
        self.reaper.hand_over()
    }

    fn lay_wires(&self, topology: &Topology) -> Result<()> {
        self.wire.sysctl(&[("net.ipv6.conf.default.disable_ipv6", "1")])?;
        let mut batch = String::new();
        let mut ports = Vec::new();
        for (number, segment) in topology.segments.iter().enumerate() {
            let bridge = format!("br{number}");
            writeln!(
                batch,
                "link add {bridge} type bridge mcast_snooping 0 stp_state 0 forward_delay 0\n\
                 link set {bridge} up"
            )?;
            for spec in segment {
                let host = self.host(&spec.name);
                join(&mut batch, &bridge, &spec.name, "eth0", host.holder(), spec.addresses.mac)?;
                ports.push((spec.name.clone(), host, "eth0".to_owned()));
            }
            if let Some(core) = &self.core {
                let port = format!("core{number}");
                let mac = Addresses::on(number as u8 + 1, 1).mac;
                join(&mut batch, &bridge, &port, &format!("eth{number}"), core.holder(), mac)?;
                ports.push((port, core, format!("eth{number}")));
            }
        }
        self.wire.feed(&["ip", "-batch", "-"], &batch)?;
        ports.iter().try_for_each(|(port, host, link)| self.set_offloads(port, host, link))
    }

    /// Sets the offloads on both ends of the veth between a bridge port and a host.
    pub(crate) fn set_offloads(&self, port: &str, host: &Host, link: &str) -> Result<()> {
        match self.offloads {
            Offloads::Native => {
                self.wire.in_net(|| plain_frames(port))?;
                self.wire.pass_through_xdp(&[port.to_owned()])?;
                host.in_net(|| plain_frames(link))
            }
            Offloads::Mixed if !["n1", "n2"].contains(&host.name()) => {
                self.wire.in_net(|| Ok(sys::set_offload(port, sys::TX_CHECKSUM, false)?))?;
                host.in_net(|| Ok(sys::set_offload(link, sys::RX_CHECKSUM, false)?))
            }
            Offloads::Mixed | Offloads::Default => Ok(()),
        }
    }

    fn set_up_core(&self, core: &Host, segments: usize) -> Result<()> {
        let mut batch = "link set lo up\n".to_owned();
        for number in 0..segments {
            let addresses = Addresses::on(number as u8 + 1, 1);
            uplink(&mut batch, &format!("eth{number}"), &addresses)?;
        }
        core.feed(&["ip", "-batch", "-"], &batch)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The reaper goes first (see `Reaper::drop`) and kills the holders; they are waited for
        // here so that no zombies are left to a long test run.
        let kept = self.reaper.end();
        if !kept {
            self.hosts.iter().chain(&self.core).for_each(Host::reap);
            self.wire.reap();
        }
    }
}

pub(crate) fn join(
    batch: &mut String,
    bridge: &str,
    port: &str,
    name: &str,
    pid: u32,
    mac: Mac,
) -> Result<()> {
    writeln!(
        batch,
        "link add dev {port} type veth peer name {name} address {mac} netns {pid}\n\
         link set {port} master {bridge} up"
    )?;
    Ok(())
}

fn set_up_host(host: &Host, spec: &Spec, routed: bool) -> Result<()> {
    let mut batch = "link set lo up\n".to_owned();
    uplink(&mut batch, "eth0", &spec.addresses)?;
    if routed {
        let segment = spec.addresses.v4.octets()[2];
        let router = Addresses::on(segment, 1);
        writeln!(
            batch,
            "route add default via {}\nroute add default via {}",
            router.v4, router.v6
        )?;
    }
    host.feed(&["ip", "-batch", "-"], &batch)
}

fn uplink(batch: &mut String, link: &str, addresses: &Addresses) -> Result<()> {
    let Addresses { v4, v6, .. } = addresses;
    writeln!(
        batch,
        "link set {link} up\naddr add {v4}/24 dev {link}\naddr add {v6}/64 dev {link} nodad"
    )?;
    Ok(())
}

/// Sets the sysctls that must precede link creation: no duplicate address detection, loose `rp_filter` as in most
/// distributions, and a wide ephemeral port range.
fn before_links(host: &Host, forwards: bool) -> Result<()> {
    let forwarding = if forwards { "1" } else { "0" };
    let mut values = vec![
        ("net.ipv4.ip_forward", forwarding),
        ("net.ipv4.conf.all.rp_filter", "0"),
        ("net.ipv4.conf.default.rp_filter", "2"),
        ("net.ipv4.ip_local_port_range", "10000 65000"),
        ("net.ipv6.conf.all.forwarding", forwarding),
    ];
    let names = ["all", "default"].iter().flat_map(|link| {
        [("accept_dad", "0"), ("accept_ra", "0"), ("router_solicitations", "0")]
            .map(|(name, value)| (format!("net.ipv6.conf.{link}.{name}"), value))
    });
    let names = names.collect::<Vec<_>>();
    values.extend(names.iter().map(|(name, value)| (name.as_str(), *value)));
    host.sysctl(&values)
}

/// Disables checksum offload, which veth never completes. Enables GRO, because veth drops frames from XDP unless the
/// receiving end uses NAPI.
pub(crate) fn plain_frames(link: &str) -> Result<()> {
    sys::set_offload(link, sys::TX_CHECKSUM, false)
        .and_then(|()| sys::set_offload(link, sys::GRO, true))
        .with_context(|| format!("switching the offloads of {link}"))
}

/// Ten thousand connections are twenty thousand descriptors when both ends live here.
fn raise_file_limit() {
    const WANTED: u64 = 200_000;
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let hard = hard.max(WANTED);
        // A failure surfaces later as `EMFILE`.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.max(WANTED), hard);
    }
}
