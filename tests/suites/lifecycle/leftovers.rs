//! State that an exited agent leaves behind harms neither the host nor a successor.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, BackendReply, Burst, Client, Cluster, Config, Connection, Host, Lab, Launch,
    OwnerPoller, Server, Setup, VIPS, advertisement, arp_request, by_quorum, eventually,
    expect_one_answer, owner, web,
};
use nix::sys::signal::Signal;

/// Time for the eBPF programs to detect a missing agent, with margin for a loaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A container as in Go kube-vip's manifests or with `--noBPF`: no eBPF capabilities and no host mounts.
const UNPRIVILEGED: &str = "mount -t tmpfs none /run; mount -t tmpfs none /sys/fs/bpf; \
                       exec setpriv --inh-caps -all,+net_admin,+net_raw \
                       --bounding-set -all,+net_admin,+net_raw \"$@\"";

/// A fully privileged container with a private `/run`.
const PRIVILEGED: &str = "mount -t tmpfs none /run; exec \"$@\"";

fn container(script: &str) -> Launch {
    Launch::default().through(&["unshare", "--mount", "sh", "-ec", script, "container"])
}

fn keeping(config: &mut Config) {
    config.extra.push_str("keepOnExit: true\n");
}

fn connects(client: &Client, vip: IpAddr, count: usize) -> Result<()> {
    let burst = Burst::new((vip, 80), count).timeout(Duration::from_secs(2));
    client.connect(burst.reset())?.expect_all(count).with_context(|| vip.to_string())
}

#[test]
fn a_host_whose_agent_is_gone_follows_the_vips_to_their_next_owner() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    // Make local processes reach the VIPs over the network.
    let adapt = |config: &mut Config| {
        by_quorum(config);
        keeping(config);
        config.local_clients = "none";
    };
    let cluster = Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?;
    cluster.explain(|cluster| {
        let left = "n3";
        ensure!(cluster.agents.on(left).stop()?.success());
        let here = Client::start(cluster.host(left))?;
        for vip in VIPS {
            eventually(SETTLE_TIMEOUT, "another owner", || {
                ensure!(cluster.lab.owner_of(vip)? != left);
                connects(&here, vip, 50)
            })?;
            let from = cluster.lab.owner_other_than(left, vip)?;
            let to = if from == "n1" { "n2" } else { "n1" };
            cluster.agents.on(&from).cli(&["move", &vip.to_string(), to])?;
            let moved = Instant::now();
            eventually(SETTLE_TIMEOUT, "the next owner, from where no agent is", || {
                ensure!(cluster.lab.owner_of(vip)? == to);
                connects(&here, vip, 50)
            })?;
            println!(
                "{vip} moved from {from} to {to}: {left} is there after {:?}",
                moved.elapsed()
            );
        }
        Ok(())
    })
}

#[test]
fn sockets_without_an_agent_are_not_redirected_to_dead_backends() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let check = "healthCheck: {period: 300ms, timeout: 300ms, fall: 2, rise: 1}";
    let balancers: Vec<_> = web(&lab).into_iter().map(|it| it.with(check)).collect();
    let adapt = |config: &mut Config| {
        by_quorum(config);
        keeping(config);
    };
    let cluster = Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?;
    cluster.explain(|cluster| {
        ensure!(cluster.agents.on("n3").stop()?.success());
        // n1 and n2 detect the dead backend, but n3's tables keep it.
        cluster.servers.remove(1);
        let here = Client::start(cluster.host("n3"))?;
        for vip in VIPS {
            eventually(2 * SETTLE_TIMEOUT, "only backends that live", || {
                connects(&here, vip, 100)
            })?;
        }
        Ok(())
    })
}

/// The lifetime of a leftover address, plus a margin.
const EXPIRED: Duration = Duration::from_secs(25);

#[test]
fn an_agent_that_is_killed_while_it_gives_up_a_vip_makes_no_second_owner() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let cluster =
        Cluster::start_as(lab, &balancers, Setup { adapt: by_quorum, ..Setup::default() })?;
    cluster.explain(|cluster| {
        let from = eventually(SETTLE_TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))?;
        let to = if from == "n1" { "n2" } else { "n1" };
        cluster.agents.on(&from).cli(&["move", &VIPS[0].to_string(), to])?;
        cluster.lab.owner_other_than(&from, VIPS[0])?;
        let client = cluster.host("c1");
        let questions = VIPS.map(|vip| OwnerPoller::start(client, vip));
        cluster.agents.on(&from).process().kill()?;
        // Simulate a kill after the agent released the VIP in its maps, but before it removed the address.
        for vip in VIPS {
            let length = if vip.is_ipv4() { 32 } else { 128 };
            let lifetime = "valid_lft 15 preferred_lft 0 nodad";
            let command = format!("ip addr replace {vip}/{length} dev eth0 {lifetime}");
            cluster.host(&from).shell(&command)?;
        }
        thread::sleep(EXPIRED);
        questions.into_iter().try_for_each(|asked| expect_one_answer(&asked?.finish()?))
    })
}

/// Stops or kills an agent, and waits for its lease to expire so that its programs stop answering.
fn end(agent: &mut Agent, killed: bool) -> Result<()> {
    if killed {
        agent.process().kill()?;
    } else {
        ensure!(agent.stop()?.success(), "{}", agent.log());
    }
    thread::sleep(Duration::from_secs(4));
    Ok(())
}

/// Takes the VIPs as Go kube-vip does: an address on the interface, and announcements every three seconds.
struct Successor {
    host: Host,
    _server: Server,
}

impl Successor {
    fn start(host: &Host) -> Result<Self> {
        for vip in VIPS {
            let length = if vip.is_ipv4() { 32 } else { 128 };
            host.shell(&format!("ip addr replace {vip}/{length} dev eth0 nodad"))?;
        }
        let at: Vec<SocketAddr> = VIPS.iter().map(|vip| (*vip, 80).into()).collect();
        Ok(Self { host: host.clone(), _server: Server::start(host, &at)? })
    }

    fn announce(&self) -> Result<()> {
        for vip in VIPS {
            let mac = self.host.mac();
            let frame = match vip {
                IpAddr::V4(vip) => arp_request(mac, vip, vip),
                IpAddr::V6(vip) => advertisement(mac, vip),
            };
            self.host.send_frame("eth0", &frame)?;
        }
        Ok(())
    }
}

#[test]
fn another_program_that_takes_the_vips_is_reached() -> Result<()> {
    // Cover a graceful exit, and a kill that leaves the addresses behind.
    for killed in [false, true] {
        let lab = Lab::bridge(2, 1)?;
        let balancers = web(&lab);
        let setup = Setup { adapt: keeping, ..Setup::default() };
        Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
            let agent = cluster.agents.on("n1");
            end(agent, killed)?;
            let began = Instant::now();
            let successor = Successor::start(cluster.host("n1"))?;
            eventually(SETTLE_TIMEOUT, "the program in the agent's place", || {
                successor.announce()?;
                for vip in VIPS {
                    ensure!(owner(cluster.host("c1"), vip)? == cluster.host("n1").mac());
                    connects(&cluster.client, vip, 50)?;
                }
                Ok(())
            })?;
            println!("killed: {killed}, another program is reached after {:?}", began.elapsed());
            for vip in VIPS {
                let report = cluster.client.connect(Burst::new((vip, 80), 300))?;
                report.expect_all(300)?;
                report.expect_even(&["n1"], 0.0)?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn leftover_programs_do_not_fence_an_agent_without_ebpf() -> Result<()> {
    let with_bpffs = "exec setpriv --inh-caps -all,+net_admin,+net_raw \
                      --bounding-set -all,+net_admin,+net_raw \"$@\"";
    for (script, killed) in [(UNPRIVILEGED, false), (UNPRIVILEGED, true), (with_bpffs, true)] {
        let lab = Lab::bridge(2, 1)?;
        let balancers = web(&lab);
        let setup = Setup { adapt: keeping, ..Setup::default() };
        Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
            let agent = cluster.agents.on("n1");
            end(agent, killed)?;
            let began = Instant::now();
            let config = Config::of(&cluster.lab, cluster.host("n1"), &balancers).to_string();
            let next = Agent::start_as(cluster.host("n1"), &config, &container(script))?;
            let served = eventually(2 * SETTLE_TIMEOUT, "the agent without programs", || {
                for vip in VIPS {
                    ensure!(owner(cluster.host("c1"), vip)? == cluster.host("n1").mac());
                    connects(&cluster.client, vip, 50)?;
                }
                Ok(())
            });
            served.with_context(|| next.log())?;
            println!("{script:?}, killed: {killed}: served after {:?}", began.elapsed());
            for vip in VIPS {
                connects(&cluster.client, vip, 500).with_context(|| next.log())?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn cleanup_leaves_an_agent_in_a_container_alone_and_names_others() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    for script in [PRIVILEGED, UNPRIVILEGED] {
        let mut config = Config::of(&lab, node, &web(&lab));
        config.extra = "instance: control-plane\n".to_owned();
        let launch = container(script).instance("control-plane");
        let mut agent = Agent::start_as(node, &config.to_string(), &launch)?;
        let answers = || -> Result<()> {
            VIPS.iter().try_for_each(|vip| {
                ensure!(owner(lab.host("c1"), *vip)? == node.mac());
                Ok(())
            })
        };
        eventually(2 * SETTLE_TIMEOUT, "an owner", answers).with_context(|| agent.log())?;
        let pid = agent.process().pid();
        for line in [&["cleanup", "--instance", "control-plane"][..], &["cleanup", "--all"]] {
            let output = match agent.cli(line) {
                // This container leaves no files on the host, so `--all` finds nothing.
                Ok(output) if script == UNPRIVILEGED && line.contains(&"--all") => output,
                Ok(output) => anyhow::bail!("{line:?} was done: {output}"),
                Err(error) => error.to_string(),
            };
            println!("{output}");
            let named =
                output.contains(&format!("kill -INT {pid}")) || output == "nothing to clean up\n";
            ensure!(named, "{line:?} does not say how to end it: {output}");
            answers().with_context(|| format!("after {line:?}"))?;
        }
        if script == PRIVILEGED {
            let output = agent.cli(&["cleanup"])?;
            ensure!(output.contains("kube-vip cleanup --instance control-plane"), "{output}");
        }
        agent.process().signal(Signal::SIGINT)?;
        agent.process().wait(lab::TIMEOUT)?.context("it did not end")?;
    }
    Ok(())
}

/// Opens connections until `stop` is set. Returns the total and failed counts.
fn keep_connecting(client: &Client, vip: IpAddr, stop: &AtomicBool) -> Result<(usize, usize)> {
    const PART: usize = 30;
    let (mut count, mut lost) = (0, 0);
    while !stop.load(Ordering::Relaxed) {
        let report = client.connect(Burst::new((vip, 80), PART).timeout(SETTLE_TIMEOUT).reset())?;
        for failure in &report.failures {
            println!("after {count}: {} {}", failure.stage, failure.reason);
        }
        lost += PART - report.answers();
        count += PART;
    }
    Ok((count, lost))
}

/// The segments that clients and servers had to repeat. Unlike a timeout, this does not count a slow server as a loss.
fn lost_segments(lab: &Lab) -> Result<i64> {
    let read = |host: &Host, counter| -> Result<i64> {
        let output = host.run(&["nstat", "-asz", counter])?;
        Ok(output.split_whitespace().nth(2).with_context(|| output.clone())?.parse()?)
    };
    // A D-SACK means that the original arrived too (RFC 2883).
    let lost = |host| Ok(read(host, "TcpRetransSegs")? - read(host, "TcpExtTCPDSACKOldSent")?);
    lab.nodes().chain([lab.host("c1")]).map(lost).sum()
}

#[test]
fn a_new_address_is_reached_while_only_some_hosts_have_it() -> Result<()> {
    let new: [IpAddr; 2] = ["10.77.0.101".parse()?, "fd77::101".parse()?];
    Cluster::run(3, web, |cluster| {
        let balancers = web(&cluster.lab);
        let change = |cluster: &mut Cluster, name: &str| -> Result<()> {
            let mut config = Config::of(&cluster.lab, cluster.host(name), &balancers);
            config.vips = new.to_vec();
            let agent = cluster.agents.on(name);
            agent.rewrite(&config)?;
            agent.wait_until("the new addresses", |status| {
                let vips = status["vips"].as_array().into_iter().flatten();
                let found = vips.filter_map(|vip| vip["address"].as_str()?.parse::<IpAddr>().ok());
                found.eq(new)
            })?;
            Ok(())
        };
        change(cluster, "n1")?;
        eventually(SETTLE_TIMEOUT, "the new addresses", || {
            new.iter().try_for_each(|vip| {
                ensure!(owner(cluster.host("c1"), *vip)? == cluster.host("n1").mac());
                Ok(())
            })
        })?;
        let mut held: Vec<(BackendReply, Connection)> = Vec::new();
        for vip in new {
            let report = cluster.client.connect(Burst::new((vip, 80), 200).hold())?;
            report.expect_all(200).with_context(|| format!("to {vip}, which only n1 has"))?;
            report.expect_even(&["n1", "n2", "n3"], 0.5)?;
            held.extend(report.held);
        }
        let lost_before = lost_segments(&cluster.lab)?;
        let stop = &AtomicBool::new(false);
        let clients = [Client::start(cluster.host("c1"))?, Client::start(cluster.host("c1"))?];
        thread::scope(|scope| {
            let connecting: Vec<_> = clients
                .iter()
                .zip(new)
                .map(|(client, vip)| scope.spawn(move || keep_connecting(client, vip, stop)))
                .collect();
            let changed = ["n2", "n3"].iter().try_for_each(|name| {
                thread::sleep(Duration::from_secs(1));
                change(cluster, name)
            });
            thread::sleep(Duration::from_secs(2));
            stop.store(true, Ordering::Relaxed);
            for thread in connecting {
                let (count, lost) =
                    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                println!("{count} connections meanwhile, {lost} lost");
                ensure!(count > 0 && lost == 0, "{lost} of {count} were lost");
            }
            changed
        })?;
        let lost = lost_segments(&cluster.lab)? - lost_before;
        ensure!(lost <= 0, "{lost} segments were lost");
        for (who, connection) in &mut held {
            let now = connection.who().with_context(|| format!("{who:?}"))?;
            ensure!(now == *who, "{who:?} became {now:?}");
        }
        Ok(())
    })
}

#[test]
fn files_and_privileges_are_restricted_regardless_of_leftovers() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    // Create a kubelet's directory and another user's directory. The lab's bpffs is world-writable.
    node.shell(
        "mkdir -m 755 /run/kube-vip; \
         setpriv --reuid 65534 --clear-groups mkdir -p /sys/fs/bpf/kube-vip/default",
    )?;
    let mut agent = Agent::start(node, &Config::of(&lab, node, &web(&lab)))?;
    let pid = agent.wait_ready()?["pid"].as_u64().context("pid")?;
    let list = "find /run/kube-vip /sys/fs/bpf/kube-vip -maxdepth 1 -printf '%m %u %p\\n'";
    let list = node.shell(list)?;
    for line in list.lines() {
        let mode = line.split(' ').next().unwrap_or_default();
        ensure!(mode.ends_with("00") && line.contains(" root "), "{list}");
    }
    ensure!(
        list.contains("default.lock") && list.contains("/sys/fs/bpf/kube-vip/default"),
        "{list}"
    );

    // CAP_SYS_MODULE, CAP_SYS_PTRACE, CAP_SYS_ADMIN, CAP_SYS_BOOT, CAP_SETPCAP, CAP_SETUID.
    let lost = [16, 19, 21, 22, 8, 7].iter().fold(0, |all, bit| all | 1u64 << bit);
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    for set in ["CapPrm:", "CapEff:", "CapBnd:", "CapInh:", "CapAmb:"] {
        let line = status.lines().find_map(|line| line.strip_prefix(set)).context(set)?;
        let has = u64::from_str_radix(line.trim(), 16)?;
        ensure!(has & lost == 0, "{set} {has:x}");
    }
    ensure!(agent.stop()?.success(), "{}", agent.log());
    Ok(())
}
