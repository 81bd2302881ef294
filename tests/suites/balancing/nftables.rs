//! Load balancing with nftables NAT on hosts that cannot load eBPF programs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Attempt, BACKEND_PORT, BackendReply, Balancer, Burst, Client, Config, Connection, Entry,
    Host, Lab, Launch, Mac, Progress, Server, TIMEOUT, Transport, VIPS, ask_by_datagram, backends,
    by_quorum, eventually, router_advertisement,
};

use crate::observability::doctor::Doctor;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn without_programs() -> Launch {
    Launch::default().without_programs()
}

/// Nodes with servers and agents, of which n1 owns the VIPs.
struct Site {
    client: Client,
    servers: BTreeMap<String, Server>,
    agents: BTreeMap<String, Agent>,
    lab: Lab,
}

impl Site {
    fn start(balancers: &[Balancer], launch: &Launch) -> Result<Self> {
        let lab = Lab::bridge(3, 1)?;
        Self::on(lab, balancers, launch)
    }

    fn on(lab: Lab, balancers: &[Balancer], launch: &Launch) -> Result<Self> {
        let mut site = Self::start_as(lab, balancers, launch, |_| {})?;
        site.wait_held()?;
        Ok(site)
    }

    fn start_as(
        lab: Lab,
        balancers: &[Balancer],
        launch: &Launch,
        adapt: impl Fn(&mut Config),
    ) -> Result<Self> {
        let server =
            |node: &Host| Ok((node.name().to_owned(), Server::on_port(node, BACKEND_PORT)?));
        let servers = lab.nodes().map(server).collect::<Result<_>>()?;
        let start = |node: &Host| -> Result<_> {
            let mut config = Config::of(&lab, node, balancers);
            adapt(&mut config);
            Ok((node.name().to_owned(), Agent::start_as(node, &config.to_string(), launch)?))
        };
        let agents = lab.nodes().map(start).collect::<Result<_>>()?;
        let mut site = Self { client: Client::start(lab.host("c1"))?, servers, agents, lab };
        for agent in site.agents.values_mut() {
            agent.wait_for(balancers)?;
        }
        Ok(site)
    }

    fn wait_held(&mut self) -> Result<()> {
        self.n1().wait_until("the VIPs held", |status| {
            let vips = status["vips"].as_array().into_iter().flatten();
            vips.filter(|vip| vip["owned"] == true && vip["held"] == true).count() == VIPS.len()
        })?;
        Ok(())
    }

    fn n1(&mut self) -> &mut Agent {
        self.agents.get_mut("n1").expect("every node has an agent")
    }

    /// Has the nodes' servers listen on all addresses, as API servers do: on the VIPs too.
    fn serve_everywhere(&mut self) -> Result<()> {
        self.servers.clear();
        for node in self.lab.nodes() {
            let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
            let any = any.map(|address: IpAddr| (address, BACKEND_PORT).into());
            self.servers.insert(node.name().to_owned(), Server::start(node, &any)?);
        }
        Ok(())
    }

    /// Replaces the load balancers of every agent, and waits until running agents have reloaded.
    fn rewrite(&mut self, balancers: &[Balancer]) -> Result<()> {
        for agent in self.agents.values() {
            agent.rewrite(&Config::of(&self.lab, agent.host(), balancers))?;
        }
        self.agents.values_mut().try_for_each(|agent| agent.wait_for(balancers).map(drop))
    }

    /// Adds logs and rules to a test's error.
    fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| {
            let logs =
                self.agents.iter().map(|(name, agent)| format!("== {name} ==\n{}", agent.log()));
            let rules = self.lab.host("n1").run(&["nft", "list", "ruleset"]).unwrap_or_default();
            let rules: Vec<_> = rules.lines().filter(|line| !line.contains("vmap {")).collect();
            let logs = logs.collect::<Vec<_>>().join("\n");
            anyhow::anyhow!("{error:#}\n{logs}\n== rules of n1 ==\n{}", rules.join("\n"))
        })
    }
}

fn web_on(hosts: &[&Host], port: u16) -> Balancer {
    Balancer::new("web", Transport::Tcp, port, backends(hosts.iter().copied(), BACKEND_PORT))
}

fn balancers(lab: &Lab) -> Vec<Balancer> {
    let nodes: Vec<_> = lab.nodes().collect();
    vec![
        web_on(&nodes, 80),
        Balancer::new("dns", Transport::Udp, 53, backends(lab.nodes(), BACKEND_PORT)),
        Balancer::new("shop", Transport::Tcp, 81, backends(lab.nodes(), BACKEND_PORT))
            .with("sessionAffinity: ClientIP"),
    ]
}

/// Balancers for the nodes' addresses, which are the same in every lab.
fn default_balancers() -> Result<Vec<Balancer>> {
    Ok(balancers(&Lab::bridge(3, 0)?))
}

fn held(client: &Client, vip: IpAddr, count: usize) -> Result<Vec<(BackendReply, Connection)>> {
    let report = client.connect(Burst::new((vip, 80), count).hold())?;
    report.expect_all(count)?;
    Ok(report.held)
}

fn expect_connections_alive(connections: &mut [(BackendReply, Connection)]) -> Result<()> {
    for (who, connection) in connections {
        let now = connection.who().with_context(|| format!("{who:?}"))?;
        ensure!(now == *who, "{who:?} became {now:?}");
    }
    Ok(())
}

#[test]
fn connections_are_spread_over_all_hosts_and_none_fails() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let before = lab.host("n1").snapshot()?;
    let all = balancers(&lab);
    Site::on(lab, &all, &without_programs())?.explain(|site| {
        let client = site.lab.host("c1").clone();
        let owner = site.lab.host("n1").clone();
        for vip in VIPS {
            let mut report = site.client.connect(Burst::new((vip, 80), 3000).hold())?;
            println!("{report}");
            report.expect_all(3000)?;
            report.expect_even(&NODES, 0.2)?;
            for name in NODES {
                let there = report.held.iter_mut().find(|(who, _)| who.host == name);
                let (who, connection) = there.context("no connection to this host")?;
                // Remote backends see the owner's address (SNAT), so replies return through it.
                let seen = if name == "n1" { &client } else { &owner };
                ensure!(who.client.ip() == seen.address_like(vip), "{who:?}");
                connection.upload(5_000_000)?;
                connection.download(5_000_000)?;
            }
            report.hang_up();
            let report = site.client.send(Burst::new((vip, 53), 1500).at_once(16))?;
            report.expect_all(1500)?;
            report.expect_even(&NODES, 0.25)?;
            let report = site.client.connect(Burst::new((vip, 81), 300))?;
            report.expect_all(300)?;
            let one = NODES.iter().any(|name| report.expect_even(&[name], 0.0).is_ok());
            ensure!(one, "one client, several backends: {report}");
            // Ports without a frontend reach the owner's local stack.
            let _ssh = Server::with_banner(&owner, &[(vip, 22).into()], "SSH-2.0-lab")?;
            ensure!(Connection::open(&client, (vip, 22).into())?.read_line()?.starts_with("SSH"));
            let refused = Attempt::to(&client, (vip, 9999).into(), TIMEOUT)?;
            ensure!(refused == Attempt::Refused, "{refused:?}");
        }
        let status = site.n1().status()?;
        let plane = &status["data_plane"];
        ensure!(plane["kind"] == "nftables", "{plane}");
        let output = site.n1().cli(&["status"])?;
        println!("{output}");
        for part in ["nftables NAT", "capability BPF is missing", "hostPath", "/sys/fs/cgroup"] {
            ensure!(output.contains(part), "no {part:?} in {output}");
        }
        ensure!(site.n1().stop()?.success());
        before.expect_same(&owner.snapshot()?)
    })
}

#[test]
fn clients_on_the_hosts_reach_the_port_that_the_hosts_serve_themselves() -> Result<()> {
    let nodes = Lab::bridge(3, 0)?;
    let same = [web_on(&nodes.nodes().collect::<Vec<_>>(), BACKEND_PORT)];
    Site::start(&same, &without_programs())?.explain(|site| {
        site.serve_everywhere()?;
        for from in ["n1", "n2", "c1"] {
            let client = Client::start(site.lab.host(from))?;
            for vip in VIPS {
                let report = client.connect(Burst::new((vip, BACKEND_PORT), 600))?;
                println!("{from}: {report}");
                report.expect_all(600)?;
                report.expect_even(&NODES, 0.3)?;
                let own = site.lab.host("n1").address_like(vip);
                let direct = client.connect(Burst::new((own, BACKEND_PORT), 20))?;
                direct.expect_even(&["n1"], 0.0)?;
            }
        }
        Ok(())
    })
}

#[test]
fn hosts_balance_at_their_own_addresses_too() -> Result<()> {
    let nodes = Lab::bridge(3, 0)?;
    let own = [web_on(&nodes.nodes().collect::<Vec<_>>(), 80).on_own_addresses()];
    Site::start(&own, &without_programs())?.explain(|site| {
        for name in ["n1", "n3"] {
            for vip in VIPS {
                let address = site.lab.host(name).address_like(vip);
                let report = site.client.connect(Burst::new((address, 80), 300))?;
                report.expect_all(300)?;
                report.expect_even(&NODES, 0.3)?;
            }
        }
        Ok(())
    })
}

#[test]
fn old_and_new_connections_work_while_backends_change() -> Result<()> {
    Site::start(&default_balancers()?, &without_programs())?.explain(|site| {
        let mut open = Vec::new();
        for vip in VIPS {
            open.extend(held(&site.client, vip, 60)?);
        }
        let hosts = ["n1", "n2", "n3"].map(|name| site.lab.host(name).clone());
        let [n1, n2, n3] = &hosts;
        let without_n3 = [web_on(&[n1, n2], 80)];
        let mut draining = [web_on(&[n1, n2, n3], 80)];
        draining[0].draining = backends([n2], BACKEND_PORT);
        let progress = Arc::new(Progress::default());
        let watched = Client::start(site.lab.host("c1"))?;
        let (burst, count) = (Burst::new((VIPS[0], 80), 6000).at_once(8).progress(&progress), 6000);
        let opening = std::thread::spawn(move || watched.connect(burst));
        for _ in 0..6 {
            site.rewrite(&without_n3)?;
            expect_connections_alive(&mut open)?;
            for agent in site.agents.values() {
                agent.rewrite(&Config::of(&site.lab, agent.host(), &draining))?;
            }
            std::thread::sleep(Duration::from_millis(700));
            expect_connections_alive(&mut open)?;
        }
        let report = opening.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
        println!("{report}");
        report.expect_all(count)?;
        // n2 must get no new connections.
        for vip in VIPS {
            site.client.connect(Burst::new((vip, 80), 300))?.expect_even(&["n1", "n3"], 0.3)?;
        }
        Ok(())
    })
}

#[test]
fn dead_backends_get_no_new_connections_and_all_down_refuses_clients() -> Result<()> {
    let check = "healthCheck: {type: tcp, period: 300ms, timeout: 300ms, fall: 2, rise: 2}";
    let mut all = default_balancers()?;
    all.truncate(2);
    let all: Vec<_> =
        all.into_iter().map(|balancer| balancer.with(check).with("allDown: refuse")).collect();
    Site::start(&all, &without_programs())?.explain(|site| {
        let client = site.lab.host("c1").clone();
        // A fixed source port makes all datagrams share one conntrack entry.
        let ask = |vip| ask_by_datagram(&client, (vip, 53).into(), 5353);
        for vip in VIPS {
            let first = ask(vip)?.host;
            ensure!(ask(vip)?.host == first, "{first} was left");
            site.servers.remove(&first);
            let then = eventually(TIMEOUT, "another backend", || Ok(ask(vip)?.host))?;
            ensure!(then != first);
            let left: Vec<_> = NODES.iter().copied().filter(|name| *name != first).collect();
            eventually(TIMEOUT, "nothing new", || {
                let report = site.client.connect(Burst::new((vip, 80), 200))?;
                report.expect_all(200)?;
                report.expect_even(&left, 0.4)
            })?;
            let server = Server::on_port(site.lab.host(&first), BACKEND_PORT)?;
            site.servers.insert(first, server);
            eventually(TIMEOUT, "all back", || {
                site.client.connect(Burst::new((vip, 80), 300))?.expect_even(&NODES, 0.4)
            })?;
        }
        site.servers.clear();
        for vip in VIPS {
            eventually(TIMEOUT, "a refusal", || {
                let refused = Attempt::to(&client, (vip, 80).into(), Duration::from_secs(2))?;
                ensure!(refused == Attempt::Refused, "{refused:?}");
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn an_owner_with_an_expired_lease_accepts_no_new_client() -> Result<()> {
    let nodes = Lab::bridge(3, 0)?;
    let same = [web_on(&nodes.nodes().collect::<Vec<_>>(), BACKEND_PORT)];
    Site::start(&same, &without_programs())?.explain(|site| {
        site.serve_everywhere()?;
        let client = site.lab.host("c1").clone();
        let owner = site.lab.host("n1").clone();
        let mut open = Vec::new();
        for vip in VIPS {
            // Pin the client's neighbour entry to this owner.
            client.believe(vip, owner.mac(), Entry::Permanent)?;
            let report = site.client.connect(Burst::new((vip, BACKEND_PORT), 30).hold())?;
            report.expect_all(30)?;
            open.extend(report.held);
        }
        site.n1().process().freeze()?;
        // With `election: file` the lease lasts three seconds.
        std::thread::sleep(Duration::from_secs(4));
        for vip in VIPS {
            for from in [&client, &owner] {
                let to: SocketAddr = (vip, BACKEND_PORT).into();
                let answer = Attempt::to(from, to, Duration::from_millis(1500))?;
                ensure!(answer == Attempt::Silence, "{vip} from {}: {answer:?}", from.name());
            }
        }
        expect_connections_alive(&mut open)?;
        site.n1().process().thaw()?;
        for vip in VIPS {
            eventually(TIMEOUT, "an answer again", || {
                site.client.connect(Burst::new((vip, BACKEND_PORT), 30))?.expect_all(30)
            })?;
        }
        Ok(())
    })
}

/// Number of kube-vip's load-balancing nftables tables on a host.
fn tables(host: &Host) -> Result<usize> {
    let all = host.run(&["nft", "list", "tables"])?;
    Ok(all.lines().filter(|line| line.contains(".balance")).count())
}

#[test]
fn the_next_agent_takes_over_with_either_data_plane_without_duplicates() -> Result<()> {
    let all = default_balancers()?;
    Site::start(&all, &without_programs())?.explain(|site| {
        let owner = site.lab.host("n1").clone();
        let mut open = Vec::new();
        for vip in VIPS {
            open.extend(held(&site.client, vip, 60)?);
        }
        for _ in 0..2 {
            site.n1().process().kill()?;
            // The killed agent's lease stays valid for three seconds.
            site.client.connect(Burst::new((VIPS[0], 80), 100))?.expect_all(100)?;
            site.n1().restart()?;
            for vip in VIPS {
                site.client.connect(Burst::new((vip, 80), 500))?.expect_all(500)?;
            }
            site.wait_held()?;
            expect_connections_alive(&mut open)?;
            ensure!(tables(&owner)? == 2, "{}", owner.run(&["nft", "list", "tables"])?);
        }
        // Switch to eBPF, then back to nftables.
        for (launch, kind, count) in
            [(Launch::default(), "programs", 0), (without_programs(), "nftables", 2)]
        {
            site.n1().process().kill()?;
            let config = Config::of(&site.lab, &owner, &all).to_string();
            site.agents.insert("n1".to_owned(), Agent::start_as(&owner, &config, &launch)?);
            site.wait_held()?;
            site.n1().wait_for(&all)?;
            for vip in VIPS {
                site.client.connect(Burst::new((vip, 80), 500))?.expect_all(500)?;
            }
            let found = site.n1().status()?["data_plane"]["kind"].clone();
            ensure!(
                found == kind && tables(&owner)? == count,
                "{found}, {} tables",
                tables(&owner)?
            );
        }
        // A peer with eBPF accepts traffic that nftables has translated.
        site.agents.get_mut("n2").context("no n2")?.process().kill()?;
        let other = site.lab.host("n2").clone();
        let config = Config::of(&site.lab, &other, &all).to_string();
        let mut agent = Agent::start_with(&other, &config)?;
        agent.wait_until("programs", |status| status["uplinks"][0]["xdp"] == "tc")?;
        site.agents.insert("n2".to_owned(), agent);
        for vip in VIPS {
            let report = site.client.connect(Burst::new((vip, 80), 500))?;
            report.expect_all(500)?;
            report.expect_even(&NODES, 0.3)?;
        }
        site.n1().process().kill()?;
        let cleaned = site.n1().cli(&["cleanup"])?;
        ensure!(cleaned.contains("nftables rules") && tables(&owner)? == 0, "{cleaned}");
        Ok(())
    })
}

#[test]
fn a_connection_that_began_before_the_host_owned_the_vip_gets_through() -> Result<()> {
    Site::start(&default_balancers()?, &without_programs())?.explain(|site| {
        let [owner, client] = ["n1", "c1"].map(|name| site.lab.host(name).clone());
        ensure!(site.n1().stop()?.success());
        // Enable conntrack, as any firewall would.
        let firewall = "table inet other { chain c { type filter hook forward priority 0; ct state new counter; }; }";
        owner.feed(&["nft", "-f", "-"], firewall)?;
        client.believe(VIPS[0], owner.mac(), Entry::Permanent)?;
        // The host forwards the SYN to an unused MAC address.
        owner.believe(VIPS[0], Mac([2, 0, 0, 0, 0, 1]), Entry::Permanent)?;
        let attempt = std::thread::spawn(move || Attempt::to(&client, (VIPS[0], 80).into(), 3 * TIMEOUT));
        eventually(TIMEOUT, "a tracked SYN", || {
            ensure!(!owner.run(&["nft", "list", "table", "inet", "other"])?.contains("packets 0"));
            Ok(())
        })?;
        site.n1().restart()?;
        let attempt = attempt.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
        ensure!(attempt == Attempt::Accepted, "{attempt:?}");
        Ok(())
    })
}

#[test]
fn disabled_forwarding_is_enabled_or_reported() -> Result<()> {
    const SYSCTLS: [&str; 2] = ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"];
    let prepared = || -> Result<Lab> {
        let lab = Lab::bridge(3, 1)?;
        lab.host("n1").sysctl(&SYSCTLS.map(|name| (name, "0")))?;
        Ok(lab)
    };
    let lab = prepared()?;
    let before = lab.host("n1").snapshot()?;
    let all = balancers(&lab);
    Site::on(lab, &all, &without_programs())?.explain(|site| {
        for vip in VIPS {
            let report = site.client.connect(Burst::new((vip, 80), 300))?;
            report.expect_all(300)?;
            report.expect_even(&NODES, 0.3)?;
        }
        let owner = site.lab.host("n1");
        owner.shell("nft 'table ip site { chain out { type filter hook forward priority 0; policy drop; }; }'")?;
        Doctor::on(owner).expect("firewall", "the policy of chain `ip site out`")?;
        owner.shell("nft delete table ip site")?;
        // The successor of a killed agent restores the sysctls that it changed.
        site.n1().process().kill()?;
        site.n1().restart()?;
        site.wait_held()?;
        ensure!(site.n1().stop()?.success());
        before.expect_same(&site.lab.host("n1").snapshot()?)
    })?;

    // `/proc/sys` is read-only in a container, but IPv4 forwarding can be enabled through netlink.
    let lab = prepared()?;
    let line =
        "mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro /proc/sys && exec \"$@\"";
    let sealed = ["unshare", "-m", "sh", "-c", line, "sh"];
    const TWO: &str = "-all,+net_admin,+net_raw";
    let limited = ["setpriv", "--inh-caps", TWO, "--bounding-set", TWO];
    let launch = Launch::default().through(&[&sealed[..], &limited].concat());
    let node = lab.host("n1").clone();
    let servers = lab.nodes().map(|node| Server::on_port(node, BACKEND_PORT));
    let _servers = servers.collect::<Result<Vec<_>>>()?;
    let mut agent = Agent::start_as(&node, &Config::of(&lab, &node, &all).to_string(), &launch)?;
    let status = agent.wait_until("held", |status| {
        status["vips"]
            .as_array()
            .is_some_and(|all| !all.is_empty() && all.iter().all(|vip| vip["held"] == true))
    })?;
    let client = Client::start(lab.host("c1"))?;
    for (vip, nodes, tolerance) in [(VIPS[0], &NODES[..], 0.5), (VIPS[1], &NODES[..1], 0.0)] {
        let report = client.connect(Burst::new((vip, 80), 100))?;
        report.expect_all(100)?;
        report.expect_even(nodes, tolerance)?;
    }
    let output = status["frontends"].to_string();
    ensure!(output.contains("net.ipv6.conf."), "{output}");
    ensure!(!output.contains("net.ipv4.conf."), "{output}");
    Ok(())
}

#[test]
fn foreign_rules_stay_and_do_not_take_precedence() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let node = lab.host("n1").clone();
    // Rules like those of kube-proxy and a firewall.
    let theirs = "\
table ip kube-proxy {
\tchain nat-prerouting {
\t\ttype nat hook prerouting priority dstnat; policy accept;
\t\tip daddr 10.77.0.100 tcp dport 80 dnat to 10.77.0.99:1
\t\tip daddr 10.77.0.100 tcp dport 82 dnat to 10.77.0.11:8080
\t}
\tchain nat-postrouting {
\t\ttype nat hook postrouting priority srcnat; policy accept;
\t\tmeta mark & 0x00004000 == 0x00004000 masquerade
\t}
}
";
    node.feed(&["nft", "-f", "-"], theirs)?;
    let before = node.run(&["nft", "list", "ruleset"])?;
    let all = balancers(&lab);
    Site::on(lab, &all, &without_programs())?.explain(|site| {
        site.client.connect(Burst::new((VIPS[0], 80), 300))?.expect_even(&NODES, 0.3)?;
        // The foreign rules still handle port 82 of the VIP.
        site.client.connect(Burst::new((VIPS[0], 82), 20))?.expect_even(&["n1"], 0.0)?;
        ensure!(site.n1().stop()?.success());
        let after = node.run(&["nft", "list", "ruleset"])?;
        ensure!(after == before, "{before}\nbecame\n{after}");
        Ok(())
    })
}

#[test]
fn clients_find_the_next_owner_when_one_is_lost_or_ends() -> Result<()> {
    /// Concurrent connections. These may fail, because nftables NAT state is lost with the owner.
    const AT_ONCE: usize = 8;
    let lab = Lab::bridge(3, 1)?;
    let all = balancers(&lab);
    Site::start_as(lab, &all, &without_programs(), by_quorum)?.explain(|site| {
        let ends: [fn(&mut Agent) -> Result<()>; 2] =
            [|agent| agent.process().kill(), |agent| agent.stop().map(drop)];
        for end in ends {
            let before = eventually(4 * TIMEOUT, "an owner", || site.lab.owner_of(VIPS[0]))?;
            let opening = Client::start(site.lab.host("c1"))?;
            let progress = Arc::new(Progress::default());
            let burst = Burst::new((VIPS[0], 80), 4000).at_once(AT_ONCE).progress(&progress);
            let opening = std::thread::spawn(move || opening.connect(burst));
            eventually(TIMEOUT, "some connections", || {
                ensure!(progress.so_far().values().sum::<usize>() > 500);
                Ok(())
            })?;
            end(site.agents.get_mut(&before).context("no such agent")?)?;
            let report = opening.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
            println!("without {before}: {report}");
            let lost = report.failures.len();
            ensure!(lost <= AT_ONCE && report.answers() == 4000 - lost, "{:?}", report.failures);
            let after = site.lab.owner_of(VIPS[0])?;
            ensure!(after != before, "{before} still owns it");
            let agent = site.agents.get_mut(&before).context("no such agent")?;
            agent.restart()?;
            agent.wait_until("a voter again", |status| {
                matches!(status["quorum"]["role"].as_str(), Some("voter" | "leader"))
            })?;
        }
        Ok(())
    })
}

/// Before Linux 6.17 all interfaces have to forward, which ends advertised routes unless `accept_ra` is 2.
#[test]
fn an_advertised_default_route_survives_forwarding_or_is_named() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let (node, router) = (lab.host("n1"), lab.host("c1"));
    let servers = lab.nodes().map(|node| Server::on_port(node, BACKEND_PORT));
    let _servers = servers.collect::<Result<Vec<_>>>()?;
    let all = [web_on(&[node, lab.host("n2")], 80)];
    node.sysctl(&[("net.ipv6.conf.all.forwarding", "0")])?;
    // An older kernel's directory for the interface, without `force_forwarding`.
    let line = "cd /proc/sys/net/ipv6/conf; a=$(cat eth0/accept_ra); mount -t tmpfs none eth0; \
                echo $a >eth0/accept_ra; exec setpriv --bounding-set -all,+net_admin,+net_raw \"$@\"";
    let launch = Launch::default().through(&["unshare", "-m", "sh", "-ec", line, "sh"]);
    for (accept_ra, is_refused) in [("1", true), ("2", false)] {
        node.sysctl(&[("net.ipv6.conf.eth0.accept_ra", accept_ra)])?;
        eventually(TIMEOUT, "an advertised route", || {
            router.send_frame("eth0", &router_advertisement(router.mac()))?;
            ensure!(node.shell("ip -6 route show default")?.contains("proto ra"), "none");
            Ok(())
        })?;
        let mut agent = Agent::start_as(node, &Config::of(&lab, node, &all).to_string(), &launch)?;
        let output = agent.wait_ready()?["frontends"].to_string();
        ensure!(output.contains("accept_ra to 2") == is_refused, "accept_ra={accept_ra}: {output}");
        let forwards = node.shell("cat /proc/sys/net/ipv6/conf/all/forwarding")?.trim() == "1";
        ensure!(forwards != is_refused, "accept_ra={accept_ra}, forwarding={forwards}");
        ensure!(node.shell("ip -6 route show default")?.contains("proto ra"), "the route is gone");
        ensure!(agent.stop()?.success());
    }
    Ok(())
}

#[test]
fn a_host_forwards_only_the_connections_that_it_balances() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.host("n1").shell("sysctl -w net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0")?;
    let balancers = [web_on(&[lab.host("n2")], 80)];

    Site::on(lab, &balancers, &without_programs())?.explain(|site| {
        let [router, server, client] = ["n1", "n2", "c1"].map(|name| site.lab.host(name).clone());
        router.shell(
            "sysctl -w net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0",
        )?;
        for vip in VIPS {
            client.shell(&format!(
                "ip route add {} via {}",
                server.address_like(vip),
                router.address_like(vip)
            ))?;
        }

        let expect_only_balanced = || {
            for vip in VIPS {
                Connection::open(&client, (vip, 80).into())?.who()?;
                let direct = (server.address_like(vip), BACKEND_PORT).into();
                // IPv6 redirects cannot be turned off.
                client.shell("ip -6 route flush cache")?;
                let attempt = Attempt::to(&client, direct, Duration::from_millis(500))?;
                ensure!(attempt == Attempt::Silence, "{direct}: {attempt:?}");
            }
            Ok(())
        };
        eventually(TIMEOUT, "the filter", expect_only_balanced)?;
        router.shell("nft delete table ip kube-vip-default.forwarding")?;
        eventually(2 * TIMEOUT, "the restored filter", expect_only_balanced)?;

        router.shell("sysctl -w net.ipv4.ip_forward=1")?;
        site.n1().stop()?;
        ensure!(!router.shell("nft list tables")?.contains("forwarding"), "the filter has stayed");
        ensure!(
            router.shell("sysctl -n net.ipv4.conf.eth0.forwarding")?.trim() == "1",
            "it is no router"
        );
        Ok(())
    })
}
