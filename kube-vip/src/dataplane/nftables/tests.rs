//! Against the kernel, in namespaces of their own: who answers, and until when.

use std::collections::BTreeMap;
use std::process::Command;
use std::thread::sleep;
use std::time::Instant;

use kube_vip_common::frontend::Protocol;

use super::*;
use crate::testing::namespace::{Peer, in_namespace, ip};

const VIPS: [&str; 2] = ["192.0.2.10", "2001:db8::10"];
const EGRESS: Ruled = Ruled { way: FenceHook::Egress, owned: true };
const MS: u64 = 1_000_000;

/// This host, which has the VIPs as its addresses, and another one that asks.
struct Bench {
    peer: Peer,
    judged: Judged,
}

impl Bench {
    fn new() -> Self {
        let peer = Peer::new("up0", "far0");
        for (host, vip, length, whole) in
            [("192.0.2", VIPS[0], 24, 32), ("2001:db8:", VIPS[1], 64, 128)]
        {
            let dot = if length == 24 { "." } else { ":" };
            ip(&format!("addr add {host}{dot}1/{length} dev up0"));
            ip(&format!("addr add {vip}/{whole} dev up0"));
            peer.ip(&format!("addr add {host}{dot}2/{length} dev far0"));
        }
        let interfaces = [("up0".to_owned(), nix::net::if_::if_nametoindex("up0").unwrap())];
        let vips = VIPS.iter().zip(0..).map(|(vip, lease)| (vip.parse().unwrap(), lease));
        let judged =
            Judged { interfaces: interfaces.into(), vips: vips.collect(), ..Judged::default() };
        Self { peer, judged }
    }

    /// Which of the VIPs tell the other host where they are. It takes a tenth of a second if they do not.
    fn answering(&self) -> Vec<&'static str> {
        VIPS.into_iter().filter(|vip| self.answers(vip)).collect()
    }

    fn answers(&self, vip: &str) -> bool {
        self.peer.ip("neigh flush dev far0");
        let line = format!("-c1 -W0.1 {vip}");
        self.peer.run(move || Command::new("ping").args(line.split(' ')).output().unwrap());
        self.peer.ip(&format!("neigh show {vip} dev far0")).contains("lladdr")
    }

    /// Puts down rules with a lease of `left` for both VIPs, as a process would that reads these clocks.
    fn put(&self, filter: &Filter, ruled: Ruled, left: u64, now: Moment) {
        let lease = Lease { since: 0, until: now.boot + left, epoch: 1 };
        let terms = Terms::from([(0, lease), (1, lease)]);
        filter.change(rules::whole("test", &self.judged, &terms, ruled, now)).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn vip_answers_while_its_lease_holds_and_not_a_moment_longer() {
    in_namespace(|| async {
        let bench = Bench::new();
        assert_eq!(bench.answering(), VIPS, "without rules the kernel answers");
        let claims = Claims::open("test").unwrap();
        claims.judge(bench.judged.clone()).unwrap();
        assert_eq!(bench.answering(), [""; 0], "no lease");
        let now = boot_time();
        claims.set(0, Lease { since: now, until: now + 2_000 * MS, epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), [VIPS[0]]);
        claims.set(1, Lease { since: now, until: u64::MAX, epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_nanos((now + 2_001 * MS).saturating_sub(boot_time())));
        assert_eq!(bench.answering(), [VIPS[1]], "the first lease is over");
        claims.set(1, Lease { since: now, until: boot_time(), epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), [""; 0], "ended by hand");
        // Other addresses are nobody's business.
        assert!(bench.answers("192.0.2.1") && bench.answers("2001:db8::1"));
        claims.close().unwrap();
        assert_eq!(bench.answering(), VIPS, "the rules stay");
    });
}

#[test]
#[ignore = "needs root"]
fn each_of_the_two_deadlines_is_enough() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let true_now = Moment::now;
        // Somebody sets the wall clock back by an hour: what was to be over by it is an hour away.
        let now = true_now();
        bench.put(&filter, EGRESS, 1_000 * MS, Moment { wall: now.wall + 3_600_000 * MS, ..now });
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_millis(1_000));
        assert_eq!(bench.answering(), [""; 0], "the element outlives its time");
        // The ticks stand still, as while the machine is suspended: a minute is left by them.
        let now = true_now();
        let now = Moment { wall: now.wall - 59_000 * MS, ..now };
        bench.put(&filter, EGRESS, 60_000 * MS, now);
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_millis(1_000));
        assert_eq!(bench.answering(), [""; 0], "the wall clock is not looked at");
    });
}

#[test]
#[ignore = "needs root"]
fn terms_that_come_late_count_from_when_they_were_made() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let made = Moment::now();
        // Stopped between reading the clocks and telling the kernel.
        sleep(Duration::from_millis(600));
        bench.put(&filter, EGRESS, 500 * MS, made);
        assert_eq!(bench.answering(), [""; 0]);
    });
}

#[test]
#[ignore = "needs root"]
fn older_kernels_judge_what_they_send_themselves() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let ruled = Ruled { way: FenceHook::Output, owned: false };
        bench.put(&filter, ruled, 0, Moment::now());
        assert_eq!(bench.answering(), [""; 0]);
        bench.put(&filter, ruled, 60_000 * MS, Moment::now());
        assert_eq!(bench.answering(), VIPS);
        assert!(remove(&filter, "test", "test.balance").unwrap());
        assert!(!remove(&filter, "test", "test.balance").unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn whoever_flushes_all_rules_does_not_get_these() {
    in_namespace(|| async {
        let bench = Bench::new();
        let claims = Claims::open("test").unwrap();
        claims.judge(bench.judged.clone()).unwrap();
        let flush = || Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success();
        assert!(flush());
        assert_eq!(bench.answering(), [""; 0]);
        claims.close().unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn rules_that_somebody_saves_can_be_read_back() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        bench.put(&filter, Ruled { owned: false, ..EGRESS }, 60_000 * MS, Moment::now());
        let line = "nft list ruleset | tee /dev/stderr | nft -c -f -";
        let output = Command::new("sh").args(["-c", line]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    });
}

/// A frontend on the first VIP and one on the second, each with a backend here and one elsewhere.
fn balanced() -> Balanced {
    use crate::plan::{Backend, DataPlane, Frontend, Vip, Way};
    let here = Backend::new(None, 1, Way::Here);
    let away = Backend::new(None, 3, Way::Nat("hop".to_owned()));
    let mut desired = DataPlane::default();
    for (vip, backends) in VIPS
        .iter()
        .zip([["192.0.2.1:8080", "192.0.2.2:8080"], ["[2001:db8::1]:8080", "[2001:db8::2]:8080"]])
    {
        let vip = vip.parse().unwrap();
        let held = Vip { held: true, ..Vip::default() };
        let [first, second] = backends.map(|backend| backend.parse().unwrap());
        let backends = BTreeMap::from([(first, here.clone()), (second, away.clone())]);
        desired.vips.insert(vip, held);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let port = (vip, 80, protocol);
            let backends = backends.clone();
            desired.frontends.insert(port, Frontend { backends, ..Frontend::default() }.into());
            let nobody = (vip, 81, protocol);
            desired.frontends.insert(nobody, Frontend::default().into());
            let range = if vip.is_ipv4() { "192.0.2.0/25" } else { "2001:db8::/64" };
            let sources = Some([range.parse().unwrap()].into());
            let some = Frontend { sources, ..Frontend::default() };
            desired.frontends.insert((vip, 82, protocol), some.into());
        }
    }
    Balanced::of(&desired)
}

#[test]
#[ignore = "needs root"]
fn what_balances_is_taken_by_the_kernel_and_read_back_by_people() {
    in_namespace(|| async {
        let bench = Bench::new();
        let claims = Claims::open("test").unwrap();
        claims.judge(bench.judged.clone()).unwrap();
        claims.balance(balanced());
        let now = boot_time();
        claims.set(0, Lease { since: now, until: now + 60_000 * MS, epoch: 1 }).unwrap();
        assert_eq!(claims.settle(), None);
        let list = || {
            let output = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        let rules = list();
        for part in [
            "192.0.2.10 timeout ",
            "192.0.2.10 . tcp . 80 : goto frontend-",
            "jhash ip saddr . tcp sport mod 251 seed 0x0 vmap { 0 : goto backend-",
            "meta l4proto udp counter packets 0 bytes 0 dnat to 192.0.2.1:8080",
            "dnat to [2001:db8::2]:8080",
            "reject with tcp reset",
            "ip saddr 192.0.2.0/25 goto allowed-",
            "ip6 saddr 2001:db8::/64 goto allowed-",
            "type nat hook prerouting priority dstnat - 1",
            "masquerade fully-random",
        ] {
            assert!(rules.contains(part), "no {part:?} in\n{rules}");
        }
        // As somebody does who saves the rules and loads them again.
        let saved = "nft -s list table ip kube-vip-test.balance; nft -s list table ip6 kube-vip-test.balance";
        let line = format!("({saved}) | sed '/flags owner/d' | unshare -n nft -c -f -");
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{error}\n{rules}");
        // Nothing to balance, nothing to look at.
        claims.balance(Balanced::default());
        assert_eq!(claims.settle(), None);
        assert!(!list().contains("balance"));
        claims.close().unwrap();
    });
}

/// Prints what a renewal costs; fails where it could not be had every 40 ms.
#[test]
#[ignore = "needs root"]
fn renewing_takes_a_small_part_of_the_time_between_two() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        bench.put(&filter, EGRESS, 180 * MS, Moment::now());
        let mut times: Vec<Duration> = (0..500)
            .map(|_| {
                let (began, now) = (Instant::now(), Moment::now());
                let lease = Lease { since: 0, until: now.boot + 180 * MS, epoch: 1 };
                let terms = Terms::from([(0, lease), (1, lease)]);
                let mut batch = Batch::new();
                rules::terms(&mut batch, "test", &bench.judged, &terms, FenceHook::Egress, now);
                filter.change(batch).unwrap();
                began.elapsed()
            })
            .collect();
        times.sort();
        println!("median {:?}, 99% {:?}, most {:?}", times[250], times[495], times[499]);
        assert!(times[250] < Duration::from_millis(4), "{:?}", times[250]);
    });
}
