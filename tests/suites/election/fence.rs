//! The nftables fence prevents two simultaneous owners on hosts without eBPF.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Capture, Captured, Config, FramePayload, Host, Lab, Launch, OwnerPoller, TIMEOUT, VIPS,
    by_quorum, eventually, expect_one_answer, outage, owner, responders, web,
};

/// Timeout with margin for a loaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Raft members, some or all of which cannot load eBPF programs.
struct Hosts {
    agents: BTreeMap<String, Agent>,
    lab: Lab,
}

impl Hosts {
    fn start(with_programs: &[&str], environment: &[(&str, &str)]) -> Result<Self> {
        let lab = Lab::bridge(3, 1)?;
        let mut agents = BTreeMap::new();
        for node in lab.nodes() {
            let mut config = Config::of(&lab, node, &web(&lab));
            by_quorum(&mut config);
            let launch = if with_programs.contains(&node.name()) {
                Launch::default()
            } else {
                let two = "-all,+net_admin,+net_raw";
                Launch::default().through(&["setpriv", "--inh-caps", two, "--bounding-set", two])
            };
            let set =
                |launch: Launch, (name, value): &(&str, &str)| launch.environment(name, value);
            let launch = environment.iter().fold(launch, set);
            let agent = Agent::start_as(node, &config.to_string(), &launch)?;
            agents.insert(node.name().to_owned(), agent);
        }
        let hosts = Self { agents, lab };
        for vip in VIPS {
            eventually(4 * TIMEOUT, "an owner", || hosts.lab.owner_of(vip))
                .with_context(|| hosts.logs())?;
        }
        Ok(hosts)
    }

    /// Adds all logs to a test's error.
    fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| anyhow::anyhow!("{error:#}\n{}", self.logs()))
    }

    fn logs(&self) -> String {
        let one = |(name, agent): (&String, &Agent)| format!("== {name} ==\n{}", agent.log());
        self.agents.iter().map(one).collect::<Vec<_>>().join("\n")
    }

    fn on(&mut self, name: &str) -> Result<&mut Agent> {
        self.agents.get_mut(name).with_context(|| format!("no agent on {name}"))
    }

    fn client(&self) -> &Host {
        self.lab.host("c1")
    }

    fn move_all(&mut self, name: &str) -> Result<()> {
        for vip in VIPS {
            if self.lab.owner_of(vip)? != name {
                self.on(name)?.cli(&["move", &vip.to_string(), name])?;
            }
            eventually(SETTLE_TIMEOUT, "the move", || {
                let now = self.lab.owner_of(vip)?;
                ensure!(now == name, "{now} owns {vip}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Runs `what` while a client probes both VIPs. Returns the outage duration.
    fn ask(&mut self, what: impl FnOnce(&mut Self) -> Result<()>) -> Result<Duration> {
        let start = |vip| OwnerPoller::start(self.client(), vip);
        let questions = VIPS.into_iter().map(start).collect::<Result<Vec<_>>>()?;
        std::thread::sleep(Duration::from_millis(200));
        let from = Instant::now();
        what(self)?;
        std::thread::sleep(Duration::from_secs(2));
        let to = Instant::now();
        std::thread::sleep(Duration::from_millis(200));
        let mut longest = Duration::ZERO;
        for questions in questions {
            let questions = questions.finish()?;
            expect_one_answer(&questions)?;
            longest = longest.max(outage(&questions, from, to)?);
        }
        Ok(longest)
    }
}

/// Whether a frame says that the VIP is at this host.
fn claims(frame: &Captured, host: &Host, vip: IpAddr) -> bool {
    frame.seen.from == host.mac()
        && match frame.seen.what {
            FramePayload::Arp { sender, .. } => IpAddr::V4(sender) == vip,
            FramePayload::Neighbour { kind: 136, target, .. } => IpAddr::V6(target) == vip,
            _ => false,
        }
}

fn fence_strength(agent: &Agent) -> Result<String> {
    Ok(agent.status()?["fence"]["strength"].as_str().context("no fence in the status")?.to_owned())
}

/// Freezes the owner during its announcements, waits for a failover, and thaws it.
fn freeze_and_thaw(hosts: &mut Hosts, name: &str) -> Result<()> {
    hosts.move_all(name)?;
    let host = hosts.lab.host(name).clone();
    let frozen = hosts.ask(|hosts| hosts.on(name)?.process().freeze())?;
    println!("{name} frozen, outage of {frozen:?}");
    ensure!(frozen < SETTLE_TIMEOUT, "outage of {frozen:?}");
    let capture = Capture::start(hosts.client(), "eth0")?;
    hosts.ask(|hosts| hosts.on(name)?.process().thaw())?;
    let frames = capture.finish()?;
    ensure!(!frames.is_empty(), "nothing was captured");
    for vip in VIPS {
        let reported = frames.iter().filter(|frame| claims(frame, &host, vip)).count();
        ensure!(reported == 0, "{name} said {reported} times after its thaw that it has {vip}");
        let now = eventually(SETTLE_TIMEOUT, "an owner", || hosts.lab.owner_of(vip))?;
        ensure!(now != name, "{name} owns {vip} again");
    }
    Ok(())
}

#[test]
fn a_frozen_owner_without_ebpf_is_fenced_and_resumes_as_follower() -> Result<()> {
    Hosts::start(&[], &[])?.explain(|hosts| {
        for name in ["n1", "n2"] {
            ensure!(fence_strength(hosts.on(name)?)? == "nftables");
            freeze_and_thaw(hosts, name)?;
        }
        Ok(())
    })
}

#[test]
fn without_ebpf_a_killed_owner_is_replaced_and_a_stopped_one_hands_over() -> Result<()> {
    Hosts::start(&[], &[])?.explain(|hosts| {
        hosts.move_all("n1")?;
        let killed = hosts.ask(|hosts| hosts.on("n1")?.process().kill())?;
        println!("killed, outage of {killed:?}");
        ensure!(killed < SETTLE_TIMEOUT, "outage of {killed:?}");
        let node = hosts.lab.host("n1").clone();
        let left = |node: &Host| -> Result<String> {
            Ok(node.run(&["nft", "list", "ruleset"])?
                + &node.run(&["ip", "addr", "show", "eth0"])?)
        };
        ensure!(left(&node)?.contains("kube-vip-default"), "the fence went with the agent");
        // The addresses must expire so that this host can reach the next owner.
        eventually(Duration::from_secs(20), "the addresses to go", || {
            let left = left(&node)?;
            let some = VIPS.iter().find(|vip| {
                left.contains(&format!("inet {vip}/")) || left.contains(&format!("inet6 {vip}/"))
            });
            ensure!(some.is_none(), "{left}");
            Ok(())
        })?;
        // The restarted agent adopts the existing state and can own VIPs again.
        hosts.on("n1")?.restart()?;
        hosts.on("n1")?.wait_until("a voter again", |status| {
            matches!(status["quorum"]["role"].as_str(), Some("voter" | "leader"))
        })?;
        eventually(SETTLE_TIMEOUT, "the move back", || hosts.move_all("n1"))?;
        let ended = hosts.ask(|hosts| {
            let status = hosts.on("n1")?.stop()?;
            ensure!(status.success(), "n1 ended with {status}");
            Ok(())
        })?;
        println!("ended, outage of {ended:?}");
        ensure!(ended < Duration::from_secs(1), "outage of {ended:?}");
        let left = left(&node)?;
        ensure!(!left.contains("kube-vip"), "{left}");
        for vip in VIPS {
            ensure!(!left.contains(&vip.to_string()), "{left}");
        }
        Ok(())
    })
}

#[test]
fn vips_move_between_ebpf_and_nftables_hosts() -> Result<()> {
    Hosts::start(&["n1"], &[])?.explain(|hosts| {
        ensure!(fence_strength(hosts.on("n1")?)? == "programs");
        ensure!(fence_strength(hosts.on("n2")?)? == "nftables");
        for name in ["n1", "n2"] {
            freeze_and_thaw(hosts, name)?;
        }
        for name in ["n3", "n1", "n2"] {
            let moved = hosts.ask(|hosts| hosts.move_all(name))?;
            println!("moved to {name}, outage of {moved:?}");
        }
        Ok(())
    })
}

#[test]
fn without_the_rules_a_killed_owner_keeps_answering() -> Result<()> {
    Hosts::start(&[], &[])?.explain(|hosts| {
        hosts.move_all("n1")?;
        hosts.on("n1")?.process().kill()?;
        for vip in VIPS {
            eventually(SETTLE_TIMEOUT, "another owner", || owner(hosts.client(), vip))?;
        }
        hosts.lab.host("n1").shell("nft flush ruleset")?;
        for vip in VIPS {
            eventually(Duration::from_secs(5), "two responders", || {
                let answers = responders(hosts.client(), vip)?;
                ensure!(answers.len() == 2, "{answers:?} answer for {vip}");
                Ok(())
            })?;
        }
        // Without the rules, only address expiry ends the overlap.
        for vip in VIPS {
            eventually(Duration::from_secs(20), "one owner", || {
                let answers = responders(hosts.client(), vip)?;
                ensure!(answers.len() == 1, "{answers:?} answer for {vip}");
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn the_output_hook_fences_a_frozen_owner_without_the_egress_hook() -> Result<()> {
    Hosts::start(&[], &[("KUBE_VIP_FENCE", "output")])?
        .explain(|hosts| freeze_and_thaw(hosts, "n1"))
}
