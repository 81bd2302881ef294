//! Network fault injection. For process faults, see `Process::freeze` and `Process::kill`.

use anyhow::Result;

use crate::build::Lab;

const TABLE: &str = "netdev faults";

impl Lab {
    /// Pulls a host's cable: it loses its carrier.
    pub fn unplug(&self, host: &str) -> Result<()> {
        self.wire().run(&["ip", "link", "set", host, "down"]).map(drop)
    }

    pub fn plug_in(&self, host: &str) -> Result<()> {
        self.wire().run(&["ip", "link", "set", host, "up"]).map(drop)
    }

    /// Drops all frames from `from` to `to`, in that direction only.
    pub fn cut(&self, from: &str, to: &str) -> Result<()> {
        self.add_faults(&self.cut_rule(from, to))
    }

    /// Drops all frames between the two groups. All paths fail at once, or agents would react to a partial partition.
    pub fn partition(&self, one: &[&str], other: &[&str]) -> Result<()> {
        let mut rules = String::new();
        for a in one {
            for b in other {
                rules += &self.cut_rule(a, b);
                rules += &self.cut_rule(b, a);
            }
        }
        self.add_faults(&rules)
    }

    /// Drops all frames to and from a host, whose carrier stays up.
    pub fn isolate(&self, host: &str) -> Result<()> {
        self.add_faults(&["ingress", "egress"].map(|hook| port_rule(host, hook, "drop")).concat())
    }

    /// Drops `percent` percent of the frames to and from a host.
    pub fn lose(&self, host: &str, percent: u8) -> Result<()> {
        let rule = format!("numgen random mod 100 < {percent} drop");
        self.add_faults(&["ingress", "egress"].map(|hook| port_rule(host, hook, &rule)).concat())
    }

    /// Makes the firewall of each node admit this many pings a second, ahead of conntrack. `None` ends the limit.
    pub fn limit_pings(&self, per_second: Option<u32>) -> Result<()> {
        let mut rules = "add table inet pings\ndelete table inet pings\n".to_owned();
        if let Some(rate) = per_second {
            let limit =
                if rate == 0 { String::new() } else { format!("limit rate over {rate}/second") };
            rules = format!(
                "{rules}add table inet pings\n\
                 add chain inet pings limiting {{ type filter hook prerouting priority -300; }}\n\
                 add rule inet pings limiting icmp type echo-request {limit} drop\n\
                 add rule inet pings limiting icmpv6 type echo-request {limit} drop\n"
            );
        }
        self.nodes().try_for_each(|node| node.feed(&["nft", "-f", "-"], &rules))
    }

    /// Throttles a host's link in both directions, queueing frames for up to 300 ms.
    pub fn slow_down(&self, host: &str) -> Result<()> {
        let line = "tc qdisc replace dev DEV root tbf rate 2mbit burst 16kb latency 300ms";
        self.wire().shell(&line.replace("DEV", host))?;
        self.host(host).shell(&line.replace("DEV", "eth0")).map(drop)
    }

    /// Undoes `slow_down`.
    pub fn speed_up(&self, host: &str) -> Result<()> {
        let line = "tc qdisc del dev DEV root";
        self.wire().shell(&line.replace("DEV", host))?;
        self.host(host).shell(&line.replace("DEV", "eth0")).map(drop)
    }

    /// Ends all cuts, partitions and losses.
    pub fn heal(&self) -> Result<()> {
        let input = format!("add table {TABLE}\ndelete table {TABLE}\n");
        self.wire().feed(&["nft", "-f", "-"], &input)
    }

    fn cut_rule(&self, from: &str, to: &str) -> String {
        port_rule(to, "egress", &format!("ether saddr {} drop", self.host(from).mac()))
    }

    fn add_faults(&self, rules: &str) -> Result<()> {
        self.wire().feed(&["nft", "-f", "-"], &format!("add table {TABLE}\n{rules}"))
    }
}

/// The nft commands that add a rule to a port of the switch.
fn port_rule(port: &str, hook: &str, rule: &str) -> String {
    let chain = format!("{TABLE} {hook}_{port}");
    format!(
        "add chain {chain} {{ type filter hook {hook} device \"{port}\" priority 0; }}\n\
         add rule {chain} {rule}\n"
    )
}
