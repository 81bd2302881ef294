//! Lists the chains and rules of nftables and of legacy iptables, in one form.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, Result};

use crate::linux::netfilter::{
    BaseChain, Filter, LegacyTable, ListedSet, ListedTable, NetfilterError, ParsedRule, parse_rule,
};
use crate::view::firewall::{Action, Stage};

/// Prefixes of the tables and chains of kube-vip, service proxies and network plugins.
const MANAGED_TABLES: [&str; 7] =
    ["kube-", "calico", "cilium", "flannel", "kindnet", "cni_", "ovn-kubernetes"];
const MANAGED_CHAINS: [&str; 8] =
    ["KUBE-", "cali-", "CILIUM", "FLANNEL", "CNI-", "WEAVE", "ANTREA", "OVN-"];

/// `NF_IP_PRI_NAT_DST`.
const NAT_PRIORITY: i32 = -100;

pub(super) struct Table {
    /// The family as `nft` names it, or the legacy tool.
    pub(super) family: &'static str,
    pub(super) name: String,
    /// `None` if it sees both IP versions.
    pub(super) is_ipv4: Option<bool>,
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Default)]
pub(super) struct Chain {
    /// `None` unless it is a base chain.
    pub(super) stage: Option<Stage>,
    /// They end with the policy, if that drops.
    pub(super) rules: Vec<ParsedRule>,
}

/// Whether a chain belongs to kube-vip, a service proxy or a network plugin.
pub(crate) fn is_managed(table: &str, chain: &str) -> bool {
    MANAGED_TABLES.iter().any(|prefix| table.starts_with(prefix))
        || MANAGED_CHAINS.iter().any(|prefix| chain.starts_with(prefix))
}

/// Whether a chain may hold rules that the administrator wrote. The chains that kube-vip, a service proxy or a network
/// plugin manages do not, except for those in which Calico puts the administrator's policies for hosts.
pub(super) fn may_hold_admin_rules(table: &str, chain: &str) -> bool {
    match table {
        "raw" | "mangle" if chain.starts_with("cali-") => true,
        "calico" => chain.starts_with("raw-") || chain.starts_with("mangle-"),
        _ => !is_managed(table, chain),
    }
}

/// Reads the chains of an nftables table, and notes where on a packet's path each base chain runs. The chains of
/// kube-vip, service proxies and network plugins are left out, except for Calico's policies for hosts.
pub(super) fn read_nftables(filter: &Filter, listed: &ListedTable) -> Result<Table> {
    let is_ipv4 = match listed.family {
        "ip" => Some(true),
        "ip6" => Some(false),
        _ => None,
    };
    let name = listed.name.clone();
    let mut table = Table { family: listed.family, name, is_ipv4, chains: BTreeMap::new() };

    // Without a chain's name, `is_managed` judges by the table's name alone.
    let no_chain = "";
    let is_managed_table = is_managed(&table.name, no_chain);
    if is_managed_table && table.name != "calico" {
        return Ok(table);
    }

    // kube-proxy keeps thousands of chains in the table "nat", so only those that prerouting leads to are read.
    table.chains = if table.name == "nat" {
        read_prerouting(filter, listed)?
    } else {
        let all_chains = None;
        read_rules(filter, listed, all_chains)?
    };

    for (name, chain) in &mut table.chains {
        let Some(base) = filter.base_chain(listed, name)? else { continue };
        chain.stage = Some(stage_of(listed.family, &base));
        // A drop policy is represented as a final rule.
        if base.drops {
            chain.rules.push(deny_all_rule());
        }
    }
    Ok(table)
}

fn deny_all_rule() -> ParsedRule {
    let mut rule = ParsedRule::default();
    rule.selector.action = Action::Deny;
    rule
}

/// Reads the prerouting chain of a NAT table, and all chains that it jumps to. The others are skipped, because
/// kube-proxy in iptables mode keeps thousands of chains in that table.
fn read_prerouting(filter: &Filter, table: &ListedTable) -> Result<BTreeMap<String, Chain>> {
    let mut chains = BTreeMap::new();
    let mut pending = vec!["PREROUTING".to_owned(), "prerouting".to_owned()];
    while let Some(name) = pending.pop() {
        if chains.contains_key(&name) || !may_hold_admin_rules(&table.name, &name) {
            continue;
        }

        if let Some(chain) = read_rules(filter, table, Some(&name))?.remove(&name) {
            pending.extend(chain.rules.iter().flat_map(|rule| rule.targets.clone()));
            chains.insert(name, chain);
        }
    }
    Ok(chains)
}

/// Reads and parses the nftables rules of one `chain`, or with `None` of the whole table. Skips the chains that cannot
/// hold the administrator's rules. Fails if a set that the rules use cannot be listed.
fn read_rules(
    filter: &Filter,
    table: &ListedTable,
    chain: Option<&str>,
) -> Result<BTreeMap<String, Chain>> {
    // Sets are listed on demand while the rules are being dumped. That needs a second netlink socket, because each runs
    // one dump at a time.
    let mut sets = SetCache { socket: Filter::open()?, table, sets: BTreeMap::new(), error: None };

    let mut chains: BTreeMap<String, Chain> = BTreeMap::new();
    filter.rules_in(table, chain, |listed| {
        if may_hold_admin_rules(&table.name, listed.chain) {
            let mut rule = parse_rule(listed.expressions, |name| sets.get_or_list(name));
            rule.handle = Some(listed.handle);
            chains.entry(listed.chain.to_owned()).or_default().rules.push(rule);
        }
    })?;

    match sets.error {
        Some(error) => Err(error.into()),
        None => Ok(chains),
    }
}

/// The sets of one nftables table that have been listed so far.
struct SetCache<'a> {
    socket: Filter,
    table: &'a ListedTable,
    sets: BTreeMap<String, Rc<ListedSet>>,
    /// The last failure to list a set.
    error: Option<NetfilterError>,
}

impl SetCache<'_> {
    /// Returns the elements of the nftables set `name`, listing them on first use. The rule parser that calls this
    /// cannot fail, so an error is kept in `self.error`, and the set counts as empty.
    fn get_or_list(&mut self, name: &str) -> Rc<ListedSet> {
        if let Some(set) = self.sets.get(name) {
            return Rc::clone(set);
        }

        let set = match self.socket.set(self.table, name) {
            Ok(set) => Rc::new(set),
            Err(error) => {
                self.error = Some(error);
                Rc::default()
            }
        };
        self.sets.insert(name.to_owned(), Rc::clone(&set));
        set
    }
}

/// Returns where on a packet's path an nftables base chain runs, relative to destination NAT. `family` is that of the
/// chain's table, which decides what its hook number means.
fn stage_of(family: &str, chain: &BaseChain) -> Stage {
    // From `enum nf_inet_hooks` and `enum nf_dev_hooks`.
    const PREROUTING: u32 = 0;
    const INPUT: u32 = 1;
    const FORWARD: u32 = 2;
    const INET_INGRESS: u32 = 5;
    const NETDEV_INGRESS: u32 = 0;

    let is_nat_chain = chain.translates;
    match (family, chain.hook) {
        // A NAT chain matters only in prerouting, and only if it does not come after the usual destination NAT.
        (_, PREROUTING) if is_nat_chain && chain.priority <= NAT_PRIORITY => Stage::Nat,
        _ if is_nat_chain => Stage::Other,
        // The remaining arms are for chains of other types.
        ("netdev", NETDEV_INGRESS) | ("inet", INET_INGRESS) => Stage::BeforeNat,
        ("netdev", _) => Stage::Other,
        (_, PREROUTING) if chain.priority <= NAT_PRIORITY => Stage::BeforeNat,
        (_, PREROUTING) => Stage::AfterNat,
        (_, INPUT) => Stage::Input,
        (_, FORWARD) => Stage::Forward,
        _ => Stage::Other,
    }
}

/// Reads a table of legacy iptables into the same form as an nftables table. Skips the chains that cannot hold the
/// administrator's rules.
pub(super) fn read_legacy(listed: &LegacyTable) -> Result<Table> {
    let family = if listed.is_ipv4 { "iptables-legacy" } else { "ip6tables-legacy" };
    let name = listed.name.to_owned();
    let rules = listed.rules().with_context(|| format!("failed to list {family} table {name}"))?;

    let mut chains: BTreeMap<String, Chain> = BTreeMap::new();
    for entry in rules.into_iter().filter(|entry| may_hold_admin_rules(&name, &entry.chain)) {
        let stage = match entry.chain.as_str() {
            "PREROUTING" => Some(Stage::BeforeNat),
            "INPUT" => Some(Stage::Input),
            "FORWARD" => Some(Stage::Forward),
            _ => None,
        };

        let chain = chains.entry(entry.chain).or_default();
        chain.stage = stage;
        chain.rules.push(entry.rule);
    }
    Ok(Table { family, name, is_ipv4: Some(listed.is_ipv4), chains })
}
