//! The release programs for ARM, on kernels from Debian and with the memory of a small board.
//!
//! Clients and backends are outside the guest, so another architecture checks byte order and checksums.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use lab::machine::{Guest, Kernel, Machine, fetched};
use lab::release::{self, VERSION};
use lab::{
    BACKEND_PORT, Balancer, Config, Connection, Host, Lab, Server, Topology, Transport, VIPS,
    advertisement, arp_request, ask_by_datagram, backends, eventually, owner,
};
use serde_json::Value;

use super::host::{MAX_MEMORY_MIB, MODULES, TIMEOUT, VM_TIMEOUT, claims};

/// In MiB.
const MEMORY: u32 = 1024;

/// The frontend and backend ports of an echo server on the board itself.
const ECHO: (u16, u16) = (7, 7007);

#[test]
#[ignore = "takes minutes, and needs a release build"]
fn arm64_serves_by_xdp_with_pages_of_4_kib() -> Result<()> {
    on_board("6.12-arm64", "arm64", |board| serves_by_xdp(board, 4))
}

#[test]
#[ignore = "takes minutes, and needs a release build"]
fn arm64_serves_by_xdp_with_pages_of_16_kib() -> Result<()> {
    on_board("6.12-arm64-16k", "arm64", |board| serves_by_xdp(board, 16))
}

#[test]
#[ignore = "compiles a kernel, and needs a release build"]
fn pages_of_64_kib_and_no_btf_serve_by_xdp() -> Result<()> {
    on_board("6.12-arm64-64k", "arm64", |board| serves_by_xdp(board, 64))
}

#[test]
#[ignore = "takes minutes, and needs a release build"]
fn armv7_serves_by_nftables() -> Result<()> {
    on_board("6.12-armv7", "armv7", |board| {
        let status = board.json("status")?;
        ensure!(status["data_plane"]["kind"] == "nftables", "{status:#}");
        let reason = status["uplinks"][0]["reason"].as_str().unwrap_or_default();
        ensure!(reason.contains("CONFIG_DEBUG_INFO_BTF"), "the cause is not named: {reason}");
        board.stop()?;
        board.start()?;
        board.balances()
    })
}

fn serves_by_xdp(board: &Board, page_kib: u64) -> Result<()> {
    let page = board.kib("KernelPageSize", "/proc/self/smaps")?;
    ensure!(page == page_kib, "this kernel has pages of {page} KiB");
    let status = board.json("status")?;
    ensure!(status["uplinks"][0]["xdp"] == "native", "{status:#}");
    board.explains()?;
    board.keeps_connections_over_a_restart()?;
    board.reports_conflicts()
}

/// Runs `test` between the steps that every board must pass.
fn on_board(kernel: &str, architecture: &str, test: impl Fn(&Board) -> Result<()>) -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?.and("x2")?)?;
    let (node, others) = (lab.host("n1"), [lab.host("x1"), lab.host("x2")]);
    let _servers =
        [Server::on_port(others[0], BACKEND_PORT)?, Server::on_port(others[1], BACKEND_PORT)?];
    let balancers = [
        Balancer::new("web", Transport::Tcp, 80, backends(others, BACKEND_PORT)),
        Balancer::new("dns", Transport::Udp, 53, backends(others, BACKEND_PORT)),
        Balancer::new("echo", Transport::Tcp, ECHO.0, backends([node], ECHO.1)),
    ];
    let config = Config { xdp_mode: "auto", ..Config::of(&lab, node, &balancers) };
    let program = release::directory()?.join(format!("kube-vip-{VERSION}-linux-{architecture}"));
    let mut machine = Machine::without_program(&Kernel::named(kernel)?, &MODULES)?;
    machine.file("/bin/kube-vip", &fs::read(program).context("the release program")?);
    machine.file("/config.yaml", config.to_string().as_bytes());
    machine.memory(MEMORY);
    let busybox = fetched(&format!("busybox-{architecture}"))?.join("usr/bin/busybox");
    let guest = Guest::boot(machine, &busybox, &lab, node)?;
    guest.shell(&format!("nc -ll -p {} -e cat >/dev/null 2>&1 &", ECHO.1))?;

    let board = Board { guest, node: node.clone(), client: lab.host("c1").clone() };
    let steps = || {
        let (found, available) = (board.state()?, board.kib("MemAvailable", "/proc/meminfo")?);
        board.start()?;
        println!("{}", board.guest.shell("uname -rm; kube-vip status -o wide")?);
        board.balances()?;
        board.leaves_memory(available)?;
        board.falls_silent_when_frozen()?;
        test(&board)?;
        board.stop()?;
        board.guest.shell("kube-vip cleanup --all")?;
        let left = board.state()?;
        ensure!(left == found, "found:\n{found}\nleft:\n{left}");
        board.wait_silent()
    };
    steps().with_context(|| board.guest.shell("tail -n 60 /log").unwrap_or_default())
}

struct Board {
    guest: Guest,
    node: Host,
    client: Host,
}

impl Board {
    fn start(&self) -> Result<()> {
        self.guest.shell("rm -f /exit; (set +e; kube-vip start -c /config.yaml --keep-on-exit; echo $? >/exit) >>/log 2>&1 &")?;
        eventually(VM_TIMEOUT, "a ready agent", || {
            // Each query takes the only CPU away from the agent.
            self.guest.shell("sleep 10")?;
            let status = self.json("status")?;
            ensure!(status["ready"] == true && status["vips"][0]["held"] == true, "{status:#}");
            Ok(())
        })?;
        self.wait_answering()
    }

    fn stop(&self) -> Result<()> {
        let status = self
            .guest
            .shell("kill $(pidof kube-vip); until [ -s /exit ]; do sleep 1; done; cat /exit")?;
        ensure!(status == "0", "the agent ended with {status}");
        Ok(())
    }

    fn json(&self, command: &str) -> Result<Value> {
        let output = self.guest.shell(&format!("kube-vip {command} -o json"))?;
        serde_json::from_str(&output).context(output)
    }

    fn kib(&self, key: &str, file: &str) -> Result<u64> {
        Ok(self.guest.shell(&format!("awk '/^{key}:/ {{ print $2; exit }}' {file}"))?.parse()?)
    }

    fn state(&self) -> Result<String> {
        self.guest.shell("ip -o addr | grep global; find /sys/fs/bpf /run; grep . /proc/sys/net/ipv?/conf/*/forwarding")
    }

    fn wait_answering(&self) -> Result<()> {
        eventually(TIMEOUT, "ARP and ND", || {
            VIPS.iter().try_for_each(|vip| claims(&self.client, *vip, self.node.mac()))
        })
    }

    fn wait_silent(&self) -> Result<()> {
        eventually(TIMEOUT, "silence", || {
            ensure!(VIPS.iter().all(|vip| owner(&self.client, *vip).is_err()), "a VIP is answered");
            Ok(())
        })
    }

    fn balances(&self) -> Result<()> {
        for vip in VIPS {
            let mut seen = BTreeSet::new();
            for _ in 0..30 {
                let mut connection = Connection::open(&self.client, (vip, 80).into())?;
                if seen.insert(connection.who()?.host) {
                    connection.upload(100_000)?;
                    connection.download(100_000)?;
                }
            }
            ensure!(seen.len() == 2, "only {seen:?} served {vip}");
            ask_by_datagram(&self.client, (vip, 53).into(), 0)?;
            echo(&mut Connection::open(&self.client, (vip, ECHO.0).into())?)?;
        }
        Ok(())
    }

    fn leaves_memory(&self, available: u64) -> Result<()> {
        let resident = self.kib("VmRSS", "/proc/$(pidof kube-vip)/status")? >> 10;
        let taken = available.saturating_sub(self.kib("MemAvailable", "/proc/meminfo")?) >> 10;
        println!("memory: {resident} MiB resident, {taken} MiB taken in all");
        ensure!(taken <= MAX_MEMORY_MIB, "the agent takes {taken} MiB of the board's memory");
        Ok(())
    }

    fn falls_silent_when_frozen(&self) -> Result<()> {
        self.guest.shell("kill -STOP $(pidof kube-vip)")?;
        self.wait_silent()?;
        self.guest.shell("kill -CONT $(pidof kube-vip)")?;
        self.wait_answering()
    }

    fn explains(&self) -> Result<()> {
        for (vip, port, way) in [(VIPS[0], 80, "translated"), (VIPS[1], ECHO.0, "delivered")] {
            let from = SocketAddr::new(self.client.address_like(vip), 20000);
            let to = SocketAddr::new(vip, port);
            let answer = self.json(&format!("explain tcp '{from}' '{to}'"))?;
            ensure!(answer["way"]["kind"] == way, "{answer:#}");
        }
        Ok(())
    }

    fn keeps_connections_over_a_restart(&self) -> Result<()> {
        let open = |vip, port| Connection::open(&self.client, SocketAddr::new(vip, port));
        let held = VIPS.iter().map(|vip| Ok((open(*vip, 80)?, open(*vip, ECHO.0)?)));
        let mut held = held.collect::<Result<Vec<_>>>()?;
        let mut go_on = || {
            held.iter_mut().try_for_each(|(remote, local)| {
                remote.echo("hello")?;
                echo(local)
            })
        };
        go_on()?;
        self.stop()?;
        go_on().context("without an agent")?;
        self.start()?;
        go_on().context("with the next agent")
    }

    /// Conflicts reach the agent through a ring buffer, whose layout depends on the page size.
    fn reports_conflicts(&self) -> Result<()> {
        let mac = self.client.mac();
        for vip in VIPS {
            let claim = match vip {
                IpAddr::V4(vip) => arp_request(mac, vip, vip),
                IpAddr::V6(vip) => advertisement(mac, vip),
            };
            self.client.send_frame("eth0", &claim)?;
            let search = format!("grep 'address conflict' /log | grep -F {vip} | grep {mac}");
            eventually(TIMEOUT, "a warning", || self.guest.shell(&search))?;
        }
        Ok(())
    }
}

fn echo(connection: &mut Connection) -> Result<()> {
    let answer = connection.ask("hello").context("the board's own server")?;
    ensure!(answer == "hello\n", "the echo is {answer:?}");
    Ok(())
}
