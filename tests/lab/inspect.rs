//! Host inspection: link counters, neighbour entries, and snapshots of the state that an agent must restore.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fmt::Write as _;
use std::fs;
use std::net::IpAddr;
use std::ops::Sub;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use aya::programs::{SchedClassifier, TcAttachType};

use crate::frame::Mac;
use crate::host::Host;

/// Interface traffic counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub rx_bytes: u64,
    pub rx_frames: u64,
    /// Includes XDP traffic.
    pub tx_bytes: u64,
    /// Includes XDP traffic.
    pub tx_frames: u64,
}

impl Sub for Counters {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            rx_bytes: self.rx_bytes - before.rx_bytes,
            rx_frames: self.rx_frames - before.rx_frames,
            tx_bytes: self.tx_bytes - before.tx_bytes,
            tx_frames: self.tx_frames - before.tx_frames,
        }
    }
}

/// The state of a neighbour entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    Stale,
    Permanent,
}

impl Host {
    pub fn counters(&self, interface: &str) -> Result<Counters> {
        let table = self.in_net(|| {
            fs::read_to_string("/proc/thread-self/net/dev").context("reading the link counters")
        })?;
        let line =
            table.lines().find_map(|line| line.trim().strip_prefix(&format!("{interface}:")));
        let line = line.with_context(|| format!("{} has no {interface}", self.name()))?;
        let numbers = line.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        ensure!(numbers.len() >= 16, "the counters of {interface} are {line:?}");
        Ok(Counters {
            rx_bytes: numbers[0],
            rx_frames: numbers[1],
            tx_bytes: numbers[8],
            tx_frames: numbers[9],
        })
    }

    /// Sets the neighbour entry for `address`.
    pub fn believe(&self, address: IpAddr, mac: Mac, entry: Entry) -> Result<()> {
        let state = match entry {
            Entry::Stale => "stale",
            Entry::Permanent => "permanent",
        };
        let (address, mac) = (address.to_string(), mac.to_string());
        let line =
            ["ip", "neigh", "replace", &address, "lladdr", &mac, "dev", "eth0", "nud", state];
        self.run(&line).map(drop)
    }

    /// Deletes the neighbour entry for `address`, if any.
    pub fn forget(&self, address: IpAddr) -> Result<()> {
        self.shell(&format!("ip neigh del {address} dev eth0 2>/dev/null || true")).map(drop)
    }

    /// The ID of the XDP program on an interface.
    pub fn xdp_program(&self, interface: &str) -> Result<Option<u64>> {
        let text = self.run(&["ip", "-j", "link", "show", "dev", interface])?;
        let links: serde_json::Value = serde_json::from_str(&text)?;
        Ok(links[0]["xdp"]["prog"]["id"].as_u64())
    }

    /// The IDs of the programs at an interface's XDP and TCX hooks.
    pub fn programs(&self, interface: &str) -> Result<Vec<u64>> {
        let mut ids = Vec::from_iter(self.xdp_program(interface)?);
        let name = CString::new(interface)?;
        for hook in [TcAttachType::Ingress, TcAttachType::Egress] {
            let (_, programs) =
                self.in_net(|| Ok(SchedClassifier::query_tcx(&name, hook).unwrap_or_default()))?;
            ids.extend(programs.iter().map(|program| u64::from(program.id())));
        }
        Ok(ids)
    }

    /// Whether a balancer is attached to an interface, at any hook.
    pub fn has_balancer(&self, interface: &str) -> Result<bool> {
        let at_tcx = self.in_net(|| {
            Ok(SchedClassifier::query_tcx(&CString::new(interface)?, TcAttachType::Ingress)
                .unwrap_or_default()
                .1)
        })?;
        Ok(at_tcx.iter().any(|it| it.name() == b"kube_vip_tc")
            || self.xdp_program(interface)?.is_some()
            || self
                .run(&["tc", "filter", "show", "dev", interface, "ingress"])?
                .contains("kube_vip_tc"))
    }

    /// Paths of everything pinned in this host's bpffs.
    pub fn pins(&self) -> Result<Vec<String>> {
        // bpffs shows two iterators of its own when its kernel has them.
        let text = self.shell("find /sys/fs/bpf -mindepth 1 ! -name '*.debug' | sort")?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Everything about this host an agent could have changed.
    pub fn snapshot(&self) -> Result<Snapshot> {
        let mut sections = BTreeMap::new();
        for line in [
            "ip addr",
            "ip route show table all",
            "ip -6 route show table all",
            "ip rule",
            "ip -6 rule",
            "ip maddr show dev eth0",
            "tc qdisc show dev eth0",
            "bpftool net show dev eth0",
            "bpftool cgroup tree /sys/fs/cgroup",
            "nft list ruleset",
            "ethtool -k eth0",
            "find /sys/fs/bpf /run /sys/fs/cgroup -mindepth 1 -type d",
            "find /sys/fs/bpf -mindepth 1 ! -name *.debug",
        ] {
            let words = line.split(' ').collect::<Vec<_>>();
            sections.insert(line.to_owned(), self.run(&words)?);
        }
        let mut parameters = String::new();
        self.in_net(|| {
            ["ipv4/conf", "ipv6/conf", "ipv4/neigh/eth0", "ipv6/neigh/eth0", "core"]
                .iter()
                .try_for_each(|part| {
                    collect(&Path::new("/proc/sys/net").join(part), &mut parameters)
                })
        })?;
        sections.insert("kernel parameters".to_owned(), parameters);
        Ok(Snapshot { host: self.name().to_owned(), sections })
    }
}

fn collect(directory: &Path, out: &mut String) -> Result<()> {
    let mut entries = fs::read_dir(directory)
        .with_context(|| format!("reading {}", directory.display()))?
        .collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            collect(&path, out)?;
        } else if let Ok(value) = fs::read_to_string(&path) {
            // Some cannot be read (route/flush); those hold no state.
            writeln!(out, "{} = {}", path.display(), value.trim_end())?;
        }
    }
    Ok(())
}

/// A host's network and BPF state at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    host: String,
    sections: BTreeMap<String, String>,
}

impl Snapshot {
    /// Fails with a diff if `later` differs.
    pub fn expect_same(&self, later: &Self) -> Result<()> {
        let mut report = String::new();
        for (title, before) in &self.sections {
            let after = later.sections.get(title).map_or("", String::as_str);
            if before == after {
                continue;
            }
            writeln!(report, "{title}:")?;
            for (sign, one, other) in [('-', before.as_str(), after), ('+', after, before)] {
                let other = other.lines().collect::<Vec<_>>();
                for line in one.lines().filter(|line| !other.contains(line)) {
                    writeln!(report, "  {sign} {line}")?;
                }
            }
        }
        ensure!(report.is_empty(), "the state of {} has changed:\n{report}", self.host);
        Ok(())
    }
}
