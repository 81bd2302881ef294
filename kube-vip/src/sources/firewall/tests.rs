//! Tests of the firewall scan against rules loaded by `nft` and `iptables`, in private network namespaces.

use std::io::Write as _;
use std::process::{Command, Stdio};

use super::ruleset::Version;
use super::*;
use crate::config::Protocol;
use crate::linux::netfilter::Filter;
use crate::plan::ForwardingPath;
use crate::testing::namespace::in_namespace;

fn load(command: &[&str], input: &str) {
    let child = Command::new(command[0]).args(&command[1..]).stdin(Stdio::piped()).spawn();
    let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{input}");
}

fn nft(input: &str) {
    load(&["nft", "-f", "-"], input);
}

fn balanced() -> Balanced {
    let mut served = Frontend::default();
    let backend = crate::plan::Backend::new(None, 1, ForwardingPath::Here);
    served.backends.insert(([10, 244, 0, 5], 443).into(), backend);

    let frontend =
        |vip: &str| ((vip.parse().unwrap(), 443, Protocol::Tcp), Arc::new(served.clone()));
    Balanced { frontends: ["10.0.0.64", "fd00::64"].map(frontend).into(), by_nftables: false }
}

fn scan(balanced: &Balanced) -> Report {
    check(&read().unwrap(), balanced, &DeliveryPolicy::default())
}

fn warnings(balanced: &Balanced) -> Warnings {
    scan(balanced).warnings
}

/// Rule number N is in the chain cN.
fn expect(rules: &[(bool, &str)]) {
    let found = warnings(&balanced());
    for (number, (warns, rule)) in rules.iter().enumerate() {
        let warned = found.keys().any(|(chain, _)| chain.ends_with(&format!(" c{number}")));
        assert_eq!(warned, *warns, "{rule}");
    }
}

#[test]
#[ignore = "needs root"]
fn nftables_rules_that_name_a_balanced_port_are_found() {
    const RULES: &[(bool, &str)] = &[
        (true, "ip daddr 10.0.0.64 tcp dport 443 accept"),
        (true, "ip6 daddr fd00::64 ct state new counter reject"),
        (true, "ip saddr 10.0.0.7 ip daddr 10.0.0.64 tcp sport 9 tcp dport 443 drop"),
        (true, "ip daddr { 10.0.0.1, 10.0.0.64 } tcp dport { 80, 400-500 } accept"),
        (true, "ip daddr { 10.1.0.0/16, 10.0.0.64 } tcp dport 1-1024 accept"),
        (true, "ip daddr . tcp dport { 10.0.0.64 . 443 } accept"),
        (true, "ip daddr . tcp dport { 10.0.0.64 . 400-500 } accept"),
        (true, "ip daddr vmap { 10.0.0.64 : drop }"),
        (true, "ip daddr != 10.0.0.64 drop"),
        (true, "ip daddr 10.0.0.64 tcp dport != 22 drop"),
        (true, "ct original ip daddr 10.0.0.64 accept"),
        (true, "ip daddr { 10.0.0.11, 10.0.0.63-10.0.0.66 } ct state new drop"),
        (true, "ip daddr != { 10.0.0.11, 10.0.0.63-10.0.0.66 } accept"),
        (true, "ip daddr 10.0.0.63-10.0.0.66 drop"),
        (true, "ip daddr 10.0.0.64/26 drop"),
        (true, "ip daddr 10.0.0.0/24 drop"),
        (false, "ip daddr 10.0.0.0/24 goto c0"),
        (false, "ip daddr 10.0.0.0/26 drop"),
        (false, "ip daddr 10.0.0.65-10.0.0.70 drop"),
        (false, "ip daddr { 10.0.0.0/8, 192.168.0.0/16 } drop"),
        (false, "ip daddr 10.0.0.64 tcp dport 22 accept"),
        (false, "ip daddr 10.0.0.64 tcp dport { 22, 400-442, 444-65535 } accept"),
        (false, "ip daddr 10.0.0.64 tcp dport 1000-2000 accept"),
        (false, "ip daddr 10.0.0.64 udp dport 443 accept"),
        (false, "ip daddr 10.0.0.64 ip protocol icmp accept"),
        (false, "ip daddr . tcp dport { 10.0.0.64 . 22, 10.0.0.1 . 443 } accept"),
        (false, "ip daddr 10.0.0.64/26 accept"),
        (false, "ip daddr { 10.0.0.0/26, 10.2.0.0/16 } accept"),
        (false, "ip daddr { 10.0.0.64/26, 10.2.0.0/16 } accept"),
        (false, "ip saddr 10.0.0.64 accept"),
        (false, "ip daddr 10.0.0.64 counter"),
        (false, "ip daddr 10.0.0.64 dnat ip to 10.0.0.1"),
    ];
    in_namespace(|| async {
        let chains =
            RULES.iter().enumerate().map(|(n, it)| format!("chain c{n} {{ {}; }}\n", it.1));
        nft(&format!("table inet host {{\n{}}}\n", chains.collect::<String>()));
        expect(RULES);
        let with_conntrack = warnings(&Balanced { by_nftables: true, ..balanced() });
        assert_eq!(with_conntrack.len(), warnings(&balanced()).len() - 1);
    });
}

#[test]
#[ignore = "needs root"]
fn iptables_rules_that_name_a_balanced_port_are_found() {
    const RULES: &[(bool, &str)] = &[
        (true, "-p tcp --dport 443 -j ACCEPT"),
        (true, "-s 10.0.0.7 -p tcp --syn -m comment --comment text -j REJECT"),
        (true, "-p tcp -m multiport --dports 22,400:500 -j DROP"),
        (false, "-p tcp -m multiport --dports 22,500:600 -j DROP"),
        (false, "-p tcp --dport 22 -j ACCEPT"),
        (false, "-p udp --dport 443 -j ACCEPT"),
    ];
    for tool in ["iptables-nft-restore", "iptables-legacy-restore"] {
        in_namespace(async move || {
            let mut text = "*filter\n".to_owned();
            for (number, (_, rule)) in RULES.iter().enumerate() {
                text += &format!("-N c{number}\n-A c{number} -d 10.0.0.64 {rule}\n");
            }
            load(&[tool], &(text + "COMMIT\n"));
            expect(RULES);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn managed_rules_are_skipped_and_an_unchanged_ruleset_is_not_scanned() {
    in_namespace(|| async {
        for (table, chain, count) in [
            ("nat", "any", 20_000),
            ("kube-proxy", "services", 1),
            ("kube-vip-default.balance", "input", 1),
            ("filter", "KUBE-EXTERNAL-SERVICES", 5000),
            ("filter", "cali-pi-policy", 1),
        ] {
            let rules = "ip daddr 10.0.0.64 tcp dport 443 drop\n".repeat(count);
            nft(&format!("table ip {table} {{ chain {chain} {{\n{rules}}}\n}}\n"));
        }
        let filter = Filter::open().ok();
        let version = Version::read(filter.as_ref());
        let (found, cost) = timed(|| scan(&balanced()));
        println!("a scan takes {cost:?}");
        assert_eq!(found, Report::default());
        assert_eq!(Version::read(filter.as_ref()), version);

        nft("table ip filter { chain INPUT { ip daddr 10.0.0.64 drop; }; }\n");
        assert_ne!(Version::read(filter.as_ref()), version);
        assert_eq!(warnings(&balanced()).len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn helpers_and_original_destinations_need_the_service_proxy() {
    for (command, expected) in [
        ("iptables-nft -t raw -A PREROUTING -p tcp --dport 443 -j CT --helper ftp", 1),
        ("iptables-nft -t raw -A PREROUTING -p tcp --dport 21 -j CT --helper ftp", 0),
        ("iptables-nft -t raw -A PREROUTING -p tcp --dport 443 -j CT --zone 1", 0),
        (
            "iptables-nft -t mangle -A PREROUTING -m conntrack --ctorigdst 10.0.0.64/28 -j MARK --set-mark 1",
            1,
        ),
        ("ip6tables-nft -A FORWARD -m conntrack --ctorigdst fd00::64 -j ACCEPT", 1),
        ("iptables-nft -A FORWARD -m conntrack --ctorigdst 10.0.0.65 -j ACCEPT", 0),
        ("iptables-nft -A FORWARD -m conntrack ! --ctorigdst 10.0.0.64 -j ACCEPT", 0),
        ("iptables-nft -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT", 0),
        ("nft table ip t { chain c { ct original ip daddr 10.0.0.64 ct mark set 1; }; }", 1),
        ("nft table ip t { chain c { ct original ip daddr 10.0.0.64 counter; }; }", 0),
    ] {
        in_namespace(async move || {
            let words: Vec<_> = command.split(' ').collect();
            assert!(Command::new(words[0]).args(&words[1..]).status().unwrap().success());

            let report = scan(&balanced());
            assert_eq!(report.proxy_ports.len(), expected, "{command}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_half_loaded_ruleset_keeps_the_rules_that_need_netfilter() {
    in_namespace(|| async {
        let chain = "table inet site { chain forward { type filter hook forward priority 0";
        nft(&format!("{chain}; ct status dnat accept; drop; }}; }}"));
        let loaded = read().unwrap();

        nft(&format!("flush ruleset; {chain}; ip saddr 10.0.0.7 drop; }}; }}"));
        let followed = ruleset::restore_missing_rules(&loaded, &read().unwrap()).unwrap();
        assert!(followed.rules.iter().any(|rule| rule.selector.reads_nat_status));
        assert!(followed.rules.iter().any(|rule| rule.selector.bans_clients()));
    });
}
