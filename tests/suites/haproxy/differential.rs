//! Common kinds of setup, each taken through the same faults before and after its import.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Arrivals, Connection, Host, Process, Server, VIPS, eventually};

use super::pair::{compare, instance};
use super::{TIMEOUT, expect_output, expect_served, haproxy, health_page, servers};
use crate::vrrp::expect_owners;

fn plain_instance() -> String {
    instance("main", "eth0", "10.77.0.100/24", "")
}

#[test]
fn a_kubernetes_control_plane() -> Result<()> {
    const SCRIPT: &str =
        "vrrp_script api {\n script \"/usr/bin/test ! -e /run/down\"\n weight -20\n}\n";
    const PROXY: &str = "frontend api
        bind *:8443
        default_backend api
      backend api
        option httpchk GET /healthz
        http-check expect status 200,401
        balance roundrobin
        default-server inter 500 fastinter 100 downinter 200 port 8008
        server a cp1:8080 check
        server b 10.77.0.152:8080 check
        server c 10.77.0.153:8080 check";
    compare(|pair| {
        let (lab, _servers) = (pair.lab, servers(pair.lab)?);
        let [c1, n1, n2, x1, x2, x3] = ["c1", "n1", "n2", "x1", "x2", "x3"].map(|it| lab.host(it));
        let (first, _others) =
            (health_page(x1, 200)?, [health_page(x2, 401)?, health_page(x3, 500)?]);
        [n1, n2].iter().try_for_each(|it| it.lead(&[("cp1", x1.v4().into())]))?;
        let tracked = instance("api", "eth0", "10.77.0.100", "track_script {\n api\n }");
        pair.start(&[SCRIPT, &tracked].concat(), Some(PROXY))?;
        expect_owners(lab, VIPS[0], &["n1"])?;
        let everywhere = |hosts: &[&str]| {
            [c1, n1, n2, x1].iter().try_for_each(|it| expect_served(it, (VIPS[0], 8443), hosts))?;
            expect_served(c1, (n2.v4(), 8443), hosts)?;
            expect_served(n2, (Ipv4Addr::LOCALHOST, 8443), hosts)
        };
        everywhere(&["x1", "x2"])?;
        ensure!(Connection::open(c1, (VIPS[0], 8443).into())?.who()?.client.ip() == n1.v4());
        ensure!(Connection::open(c1, (n1.v6(), 8443).into()).is_err(), "`*` is IPv4 only");
        drop(first);
        n1.shell("touch /run/down")?;
        expect_owners(lab, VIPS[0], &["n2"])?;
        everywhere(&["x2"])
    })
}

/// `redis-check-rdb` is the server under another name, in a package that starts no service.
fn redis(host: &Host, more: &str) -> Result<Process> {
    let mut command = host.command("bash");
    let options =
        format!("--protected-mode no --save '' --dir /run --dbfilename {} {more}", host.name());
    command.args(["-c", &format!("exec -a redis-server redis-check-rdb {options}")]);
    host.spawn("redis", command)
}

#[test]
fn a_redis_pair() -> Result<()> {
    const PROXY: &str = r"listen redis
        bind :6379
        option tcp-check
        tcp-check send PING\r\n
        tcp-check expect string +PONG
        tcp-check send info\ replication\r\n
        tcp-check expect string role:master
        tcp-check send QUIT\r\n
        tcp-check expect string +OK
        default-server inter 500 fall 2 rise 1 on-marked-down shutdown-sessions
        server a 10.77.0.151:6379 check
        server b 10.77.0.152:6379 check";
    const WRITES: &str = "for _ in 1 2 3 4 5 6; do printf 'set a 1\\nconfig get dbfilename\\n' | \
                          timeout 2 redis-cli -h 10.77.0.100 2>&1 | xargs; done | sort -u";
    compare(|pair| {
        let [c1, x1, x2] = ["c1", "x1", "x2"].map(|it| pair.lab.host(it));
        let _servers = [redis(x1, "")?, redis(x2, "--replicaof 10.77.0.151 6379")?];
        pair.start(&plain_instance(), Some(PROXY))?;
        expect_owners(pair.lab, VIPS[0], &["n1"])?;
        expect_output(c1, WRITES, "OK dbfilename x1")?;
        let mut open = Connection::open(c1, (VIPS[0], 6379).into())?;
        ensure!(open.ask("PING")?.trim() == "+PONG");
        x2.shell("redis-cli replicaof no one")?;
        x1.shell("redis-cli replicaof 10.77.0.152 6379")?;
        expect_output(c1, WRITES, "OK dbfilename x2")?;

        // The new master is up before the old one is down, and a few writes may miss that one by chance.
        eventually(TIMEOUT, "the end of the old session", || {
            let is_open = open.ask("PING").is_ok_and(|answer| answer.contains("PONG"));
            ensure!(!is_open, "a client stayed on the replica");
            Ok(())
        })?;

        pair.stop_first()?;
        expect_output(c1, WRITES, "OK dbfilename x2")
    })
}

#[test]
fn a_galera_cluster() -> Result<()> {
    const PROXY: &str = "listen writes
        bind :3306
        option httpchk
        default-server check port 8008 inter 300
        server a 10.77.0.151:8080
        default-server backup
        server c 10.77.0.153:8080
        server b 10.77.0.152:8080
      listen reads
        bind :3307
        balance leastconn
        server a 10.77.0.151:8080
        server b 10.77.0.152:8080
      listen sticky
        bind :3308
        option httpchk
        stick-table type ip size 100
        stick on dst
        server a 10.77.0.151:8080 check port 8008 inter 300
        server b 10.77.0.152:8080 check port 8008 inter 300 backup";
    compare(|pair| {
        let (lab, _servers, c1) = (pair.lab, servers(pair.lab)?, pair.lab.host("c1"));
        let [first, second, third] = ["x1", "x2", "x3"].map(|it| health_page(lab.host(it), 200));
        let (first, _second, third) = (first?, second?, third?);
        pair.start(&plain_instance(), Some(PROXY))?;
        expect_owners(lab, VIPS[0], &["n1"])?;
        let expect = |writes, sticky| {
            expect_served(c1, (VIPS[0], 3306), &[writes])?;
            expect_served(c1, (VIPS[0], 3308), &[sticky])
        };
        expect("x1", "x1")?;
        drop(first);
        expect("x3", "x2")?;
        drop(third);
        expect("x2", "x2")?;
        let _first = health_page(lab.host("x1"), 200)?;
        expect("x1", "x2")?;

        let open = |_| {
            let mut connection = Connection::open(c1, (VIPS[0], 3307).into())?;
            Ok((connection.who()?.host, connection))
        };
        let mut held: Vec<_> = (0..10).map(open).collect::<Result<_>>()?;
        held.retain(|(host, _)| host == "x1");
        sleep(Duration::from_secs(1));
        let mut new: Vec<_> = (0..5).map(open).collect::<Result<_>>()?;
        ensure!(
            held.len() == 5 && new.iter().all(|(host, _)| host == "x2"),
            "not by least connections"
        );
        new[0].1.upload(20 << 20)?;
        new[0].1.download(20 << 20)
    })
}

#[test]
fn servers_that_need_the_proxy_protocol() -> Result<()> {
    const SERVER: &str = "frontend own\n mode http\n bind :::2525 accept-proxy\n http-request return status 200 \
                          content-type text/plain lf-string \"NAME %[src] %[dst] %[dst_port]\"";
    const PROXY: &str = "listen one
        bind :::25
        option httpchk GET /
        http-check expect rstring ^(x1|local)
        default-server send-proxy check inter 300
        server b 10.77.0.152:2525
        server a 10.77.0.151:2525
      listen two
        bind :::26
        server a 10.77.0.151:2525 send-proxy-v2 check inter 300
        server b 10.77.0.152:2525 send-proxy-v2 backup";
    compare(|pair| {
        let [c1, n2, x1, x2] = ["c1", "n2", "x1", "x2"].map(|it| pair.lab.host(it));
        let server = |host: &Host| haproxy(host, &SERVER.replace("NAME", host.name()));
        let (mut first, _second) = (server(x1)?, server(x2)?);
        pair.start(&plain_instance(), Some(PROXY))?;
        let expect = |server: &str, target: std::net::SocketAddr| {
            let command = format!(
                "for _ in 1 2 3 4; do curl -sgm 1 http://{target}/ || :; echo; done | sed s/::ffff://g | sort -u"
            );
            let client = c1.address_like(target.ip());
            expect_output(
                c1,
                &command,
                &format!("{server} {client} {} {}", target.ip(), target.port()),
            )
        };
        for port in [25, 26] {
            expect("x1", (VIPS[0], port).into())?;
            expect("x1", (n2.v6(), port).into())?;
        }
        first.kill()?;
        pair.lab.unplug("n1")?;
        expect("x2", (VIPS[0], 26).into())
    })
}

#[test]
fn a_router_with_a_sync_group() -> Result<()> {
    const SYNC: &str =
        "vrrp_sync_group both {\n group {\n outside\n inside\n }\n notify /run/notify nobody\n}\n";
    const NOTIFY: &str = "printf '#!/bin/sh\\necho $(id -un) $1 $2 $3 >/run/state\\n' >/run/notify; \
                          chmod 755 /run /run/notify; install -o nobody /dev/null /run/state";
    const ROUTES: &str = "virtual_routes {\n 10.66.0.0/16 via 10.55.0.9 dev eth1\n }";
    compare(|pair| {
        let (lab, [c1, n1, n2]) = (pair.lab, ["c1", "n1", "n2"].map(|it| pair.lab.host(it)));
        lab.side_network(&["n1", "n2", "c1"])?;
        c1.shell("ip address add 10.55.0.9/24 dev eth1; ip address add 10.66.0.1/32 dev lo")?;
        [n1, n2].iter().try_for_each(|it| it.shell(NOTIFY).map(drop))?;
        let instances = instance("outside", "eth0", "10.77.0.100", "")
            + &instance("inside", "eth1", "10.55.0.1/24", ROUTES);
        pair.start(&[SYNC, &instances].concat(), None)?;
        let expect = |master: &Host, other: &Host, state: &str| {
            expect_owners(lab, VIPS[0], &[master.name()])?;
            expect_output(master, "cat /run/state", "nobody GROUP both MASTER")?;
            expect_output(other, "cat /run/state", &format!("nobody GROUP both {state}"))?;
            expect_output(other, "ip route | grep -E '^10.(55|66)' || :", "")?;
            eventually(TIMEOUT, "the routes", || {
                c1.shell("ping -c 1 -W 1 10.55.0.1 && ping -c 1 -W 1 -I 10.66.0.1 10.55.0.1")
            })
        };
        expect(n1, n2, "BACKUP")?;
        n1.shell("ip link set eth1 down")?;
        expect(n2, n1, "FAULT")?;
        n1.shell("ip link set eth1 up")?;
        expect(n1, n2, "BACKUP").map(drop)
    })
}

#[test]
fn redispatch_and_several_ports_of_one_section() -> Result<()> {
    const PROXY: &str = "listen web
        bind :80
        option redispatch
        server a 10.77.0.151:8080 check
        server c 10.77.0.153:8080 check
      listen hashed
        bind :21,:5000
        balance source
        server a 10.77.0.151
        server b 10.77.0.152
      listen sticky
        bind :22,:5001
        balance leastconn
        stick-table type ip size 100
        stick on src
        server a 10.77.0.151:-1
        server b 10.77.0.152:-1
      listen unchecked
        bind :81
        retries 0
        stick-table type ip size 100
        stick on src
        server a 10.77.0.151:9
        server b 10.77.0.152:8080
      listen six
        bind :::7000 v6only
        server a 127.0.0.1:7000";
    compare(|pair| {
        let [c1, n1, x1, x2] = ["c1", "n1", "x1", "x2"].map(|name| pair.lab.host(name));
        let mut web = servers(pair.lab)?;
        let mut others = vec![Server::start(n1, &[(Ipv4Addr::LOCALHOST, 7000).into()])?];
        for host in [x1, x2] {
            others.push(Server::start(host, &[(host.v4(), 21).into(), (host.v4(), 5000).into()])?);
        }

        pair.start(&plain_instance(), Some(PROXY))?;
        expect_owners(pair.lab, VIPS[0], &["n1"])?;
        expect_served(c1, (n1.v6(), 7000), &["n1"])?;
        expect_served(c1, (VIPS[0], 80), &["x1", "x3"])?;
        expect_one_server_per_client(c1, [21, 5000])?;
        expect_one_server_per_client(c1, [22, 5001])?;
        expect_no_client_to_stick_to_a_closed_port(c1)?;

        web.pop();
        let arrivals = Arrivals::start(c1, (VIPS[0], 80), 200)?;
        sleep(Duration::from_secs(1));
        let counts = arrivals.finish()?;
        ensure!(counts.refused + counts.cut_off + counts.unanswered == 0, "{counts:?}");
        Ok(())
    })
}

/// Uses the addresses that [`expect_one_server_per_client`] has added.
fn expect_no_client_to_stick_to_a_closed_port(host: &Host) -> Result<()> {
    for number in 30..50 {
        let source = Some((Ipv4Addr::new(10, 77, 0, number), 0).into());
        let ask = || Connection::open_from(host, (VIPS[0], 81).into(), source, TIMEOUT)?.who();
        ask().or_else(|_| ask()).with_context(|| format!("{source:?} has failed twice"))?;
    }
    Ok(())
}

fn expect_one_server_per_client(host: &Host, ports: [u16; 2]) -> Result<()> {
    let mut used = BTreeSet::new();
    for number in 30..50 {
        let address = Ipv4Addr::new(10, 77, 0, number);
        host.shell(&format!("ip address replace {address}/24 dev eth0"))?;

        let mut servers = BTreeSet::new();
        for port in ports {
            let source = Some((address, 0).into());
            servers.insert(
                Connection::open_from(host, (VIPS[0], port).into(), source, TIMEOUT)?.who()?.host,
            );
        }
        ensure!(servers.len() == 1, "{address} has reached {servers:?} at {ports:?}");
        used.extend(servers);
    }
    ensure!(used.len() == 2, "all clients have reached {used:?}");
    Ok(())
}
