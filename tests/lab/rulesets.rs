//! Generates nftables rulesets that admit some clients and deny others.

use std::net::IpAddr;

use kube_vip_common::hash::FlowHash;

const HOOKS: &[&str] = &[
    "prerouting priority -300",
    "prerouting priority -150",
    "prerouting priority 0",
    "forward priority -10",
    "forward priority 10",
];

const VERDICTS: &[&str] = &["accept", "drop"];
const ENDINGS: &[&str] = &["accept", "drop", "ct status dnat accept; drop"];

/// What the rules refer to, all in one address family.
#[derive(Clone, Debug)]
pub struct Rulesets {
    pub client: IpAddr,
    pub banned: IpAddr,
    /// Contains `banned`, but not `client`.
    pub banned_prefix: String,
    pub vips: Vec<IpAddr>,
    /// A narrow prefix or range of the VIPs.
    pub pool: String,
    /// A wide prefix of the VIPs, which may contain the nodes.
    pub network: String,
    pub port: u16,
    /// A port or a range.
    pub target_ports: String,
}

impl Rulesets {
    /// The nft commands that remove a ruleset, if there is one.
    pub fn clear(&self) -> String {
        let ip = self.family();
        format!("table {ip} site; delete table {ip} site")
    }

    /// The rules see only the packets of the two clients, so the nodes keep reaching each other.
    pub fn generate(&self, seed: u64) -> String {
        let mut random = FlowHash::new(seed);

        let mut rules = Vec::new();
        for _ in 0..=seed % 3 {
            let source = pick(&mut random, &self.sources());
            let destination = pick(&mut random, &self.destinations());
            let verdict = pick(&mut random, VERDICTS);
            rules.push(format!("{source} {destination} {verdict}"));
        }
        rules.push(pick(&mut random, ENDINGS).to_owned());
        let rules = rules.join("; ");
        let hook = pick(&mut random, HOOKS);

        let Self { client, banned, .. } = self;
        let ip = self.family();
        let address_type = if client.is_ipv4() { "ipv4_addr" } else { "ipv6_addr" };
        let vips = self.vip_set("");
        format!(
            "table {ip} site {{ set public {{ type {address_type}; elements = {vips}; }}; \
             chain clients {{ {rules}; }}; \
             chain base {{ type filter hook {hook}; {ip} saddr {{ {client}, {banned} }} jump clients; }}; }}"
        )
    }

    fn family(&self) -> &'static str {
        if self.client.is_ipv4() { "ip" } else { "ip6" }
    }

    fn sources(&self) -> Vec<String> {
        let ip = self.family();
        vec![
            String::new(),
            format!("{ip} saddr {}", self.banned),
            format!("{ip} saddr != {}", self.banned_prefix),
        ]
    }

    fn destinations(&self) -> Vec<String> {
        let Self { pool, network, port, target_ports, .. } = self;
        let ip = self.family();
        let vips = if let [vip] = self.vips[..] { vip.to_string() } else { self.vip_set("") };
        let frontends = self.vip_set(&format!(" . {port}"));

        vec![
            String::new(),
            format!("{ip} daddr {vips}"),
            format!("{ip} daddr {pool}"),
            format!("{ip} daddr {network} tcp dport {port}"),
            format!("{ip} daddr != {vips}"),
            format!("{ip} daddr @public"),
            format!("{ip} daddr . th dport {frontends}"),
            format!("tcp dport {port}"),
            "tcp dport { 22, 443 }".to_owned(),
            format!("tcp dport != {port}"),
            format!("udp dport 1-{}", self.port.max(1023)),
            format!("th dport {target_ports}"),
            format!("ct original {ip} daddr {vips}"),
            format!("meta l4proto tcp ct original proto-dst {port}"),
        ]
    }

    fn vip_set(&self, suffix: &str) -> String {
        let elements: Vec<String> = self.vips.iter().map(|vip| format!("{vip}{suffix}")).collect();
        format!("{{ {} }}", elements.join(", "))
    }
}

fn pick<T: Clone>(random: &mut FlowHash, choices: &[T]) -> T {
    *random = random.mix(u64::MAX);
    choices[random.slot(choices.len() as u32) as usize].clone()
}
