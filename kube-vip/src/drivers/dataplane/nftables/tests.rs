//! Tests the nftables fence and load balancer against the kernel, in private network namespaces.

use std::collections::BTreeMap;
use std::process::Command;
use std::thread::sleep;
use std::time::Instant;

use kube_vip_common::frontend::Protocol;

use super::rules::FenceOptions;
use super::*;
use crate::drivers::dataplane::{Fence, Term};
use crate::linux::netfilter::Batch;
use crate::testing::namespace::{Peer, in_namespace, ip};

const VIPS: [&str; 2] = ["192.0.2.10", "2001:db8::10"];
const EGRESS: FenceOptions = FenceOptions { fence_hook: FenceHook::Egress, owned: true };
const MS: u64 = 1_000_000;

/// A host with the VIPs configured, and a neighbour that resolves them.
struct Bench {
    peer: Peer,
    spec: FenceSpec,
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
        let spec = FenceSpec {
            interfaces: interfaces.into(),
            vips: vips.collect(),
            ..FenceSpec::default()
        };
        Self { peer, spec }
    }

    /// The VIPs that answer ARP or neighbour discovery. Each silent one takes 100 ms.
    fn answering(&self) -> Vec<&'static str> {
        VIPS.into_iter().filter(|vip| self.answers(vip)).collect()
    }

    fn answers(&self, vip: &str) -> bool {
        self.peer.ip("neigh flush dev far0");
        let line = format!("-c1 -W0.1 {vip}");
        self.peer.run(move || Command::new("ping").args(line.split(' ')).output().unwrap());
        self.peer.ip(&format!("neigh show {vip} dev far0")).contains("lladdr")
    }

    /// Installs the fence with both leases ending `left` nanoseconds after `now`.
    fn put(&self, filter: &Filter, options: FenceOptions, left: u64, now: ClockReading) {
        let lease = Lease { since: 0, until: now.boot + left, epoch: 1 };
        let leases = LeasesByIndex::from([(0, lease), (1, lease)]);
        filter.change(rules::replace_all("test", &self.spec, &leases, options, now)).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_vip_answers_only_until_its_lease_expires() {
    in_namespace(|| async {
        let bench = Bench::new();
        assert_eq!(bench.answering(), VIPS, "without rules the kernel answers");
        let nft_fence = NftFence::open("test").unwrap();
        nft_fence.set_vips(bench.spec.clone()).unwrap();
        assert_eq!(bench.answering(), [""; 0], "no lease");
        let now = boot_time();
        nft_fence.set(0, Lease { since: now, until: now + 2_000 * MS, epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), [VIPS[0]]);
        nft_fence.set(1, Lease { since: now, until: u64::MAX, epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_nanos((now + 2_001 * MS).saturating_sub(boot_time())));
        assert_eq!(bench.answering(), [VIPS[1]], "the first lease is over");
        nft_fence.set(1, Lease { since: now, until: boot_time(), epoch: 1 }).unwrap();
        assert_eq!(bench.answering(), [""; 0], "ended by hand");
        // Other addresses are not fenced.
        assert!(bench.answers("192.0.2.1") && bench.answers("2001:db8::1"));
        nft_fence.close().unwrap();
        assert_eq!(bench.answering(), VIPS, "the rules stay");
    });
}

#[test]
#[ignore = "needs root"]
fn either_deadline_alone_fences_the_vip() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let true_now = ClockReading::now;
        // Simulate the wall clock being set back an hour after the write.
        let now = true_now();
        bench.put(
            &filter,
            EGRESS,
            1_000 * MS,
            ClockReading { wall: now.wall + 3_600_000 * MS, ..now },
        );
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_millis(1_000));
        assert_eq!(bench.answering(), [""; 0], "the element outlives its time");
        // Simulate a suspend, which stops jiffies: the element timeout still has a minute left.
        let now = true_now();
        let now = ClockReading { wall: now.wall - 59_000 * MS, ..now };
        bench.put(&filter, EGRESS, 60_000 * MS, now);
        assert_eq!(bench.answering(), VIPS);
        sleep(Duration::from_millis(1_000));
        assert_eq!(bench.answering(), [""; 0], "the wall clock is not looked at");
    });
}

#[test]
#[ignore = "needs root"]
fn a_delayed_write_does_not_extend_the_lease() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let made = ClockReading::now();
        // Simulate a pause between reading the clocks and writing the rules.
        sleep(Duration::from_millis(600));
        bench.put(&filter, EGRESS, 500 * MS, made);
        assert_eq!(bench.answering(), [""; 0]);
    });
}

#[test]
#[ignore = "needs root"]
fn output_hook_fences_kernel_replies() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        let options = FenceOptions { fence_hook: FenceHook::Output, owned: false };
        bench.put(&filter, options, 0, ClockReading::now());
        assert_eq!(bench.answering(), [""; 0]);
        bench.put(&filter, options, 60_000 * MS, ClockReading::now());
        assert_eq!(bench.answering(), VIPS);
        assert!(remove_tables(&filter, "test", "test.balance").unwrap());
        assert!(!remove_tables(&filter, "test", "test.balance").unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn fence_survives_flush_ruleset() {
    in_namespace(|| async {
        let bench = Bench::new();
        let nft_fence = NftFence::open("test").unwrap();
        nft_fence.set_vips(bench.spec.clone()).unwrap();
        let flush = || Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success();
        assert!(flush());
        assert_eq!(bench.answering(), [""; 0]);
        nft_fence.close().unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn saved_rules_can_be_restored() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        bench.put(
            &filter,
            FenceOptions { owned: false, ..EGRESS },
            60_000 * MS,
            ClockReading::now(),
        );
        let line = "nft list ruleset | tee /dev/stderr | nft -c -f -";
        let output = Command::new("sh").args(["-c", line]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    });
}

/// Frontends on both VIPs, with one local and one remote backend.
fn balanced() -> BalancerSpec {
    use crate::plan::{Backend, DataPlane, ForwardingPath, Frontend, Vip};
    let here = Backend::new(None, 1, ForwardingPath::Here);
    let away = Backend::new(None, 3, ForwardingPath::Nat("hop".to_owned()));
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
    BalancerSpec::from_plan(&desired)
}

#[test]
#[ignore = "needs root"]
fn balancing_rules_load_and_round_trip_through_nft() {
    in_namespace(|| async {
        let bench = Bench::new();
        let nft_fence = NftFence::open("test").unwrap();
        nft_fence.set_vips(bench.spec.clone()).unwrap();
        nft_fence.set_balancer(balanced());
        let now = boot_time();
        nft_fence.set(0, Lease { since: now, until: now + 60_000 * MS, epoch: 1 }).unwrap();
        assert_eq!(nft_fence.write_now(), None);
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
        // The rules must survive being saved and restored with `nft`.
        let saved = "nft -s list table ip kube-vip-test.balance; nft -s list table ip6 kube-vip-test.balance";
        let line = format!("({saved}) | sed '/flags owner/d' | unshare -n nft -c -f -");
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{error}\n{rules}");
        // Without frontends, the tables are removed.
        nft_fence.set_balancer(BalancerSpec::default());
        assert_eq!(nft_fence.write_now(), None);
        assert!(!list().contains("balance"));
        nft_fence.close().unwrap();
    });
}

/// Prints the latency of a renewal, which must be well below the 40 ms renewal interval.
#[test]
#[ignore = "needs root"]
fn many_leases_end_in_one_transaction() {
    in_namespace(|| async {
        let mut bench = Bench::new();
        for index in 2..200_u8 {
            bench.spec.vips.insert([192, 0, 3, index].into(), index.into());
        }
        let rules = NftFence::open("test").unwrap();
        rules.set_vips(bench.spec.clone()).unwrap();
        let fence = Fence::from_nftables(rules.clone());
        for (vip, index) in &bench.spec.vips {
            fence.offer(vip, Term { epoch: 1, until: u64::MAX }).unwrap();
            fence.take_up(vip, *index, 1).unwrap();
        }
        rules.write_now();
        assert_eq!(bench.answering(), VIPS);
        let requests = rules.shared.state.lock().requested_changes;
        fence.withdraw_all(&Vec::from_iter(bench.spec.vips.keys().copied())).unwrap();
        assert_eq!(rules.shared.state.lock().requested_changes, requests + 1);
        assert!(bench.answering().is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn renewal_is_much_faster_than_the_renewal_interval() {
    in_namespace(|| async {
        let bench = Bench::new();
        let filter = Filter::open().unwrap();
        bench.put(&filter, EGRESS, 180 * MS, ClockReading::now());
        let mut times: Vec<Duration> = (0..500)
            .map(|_| {
                let began = Instant::now();
                let now = ClockReading::now();
                let lease = Lease { since: 0, until: now.boot + 180 * MS, epoch: 1 };
                let leases = LeasesByIndex::from([(0, lease), (1, lease)]);
                let mut batch = Batch::new();
                rules::write_deadlines(
                    &mut batch,
                    "test",
                    &bench.spec,
                    &leases,
                    FenceHook::Egress,
                    now,
                );
                filter.change(batch).unwrap();
                began.elapsed()
            })
            .collect();
        times.sort();
        println!("median {:?}, 99% {:?}, most {:?}", times[250], times[495], times[499]);
        assert!(times[250] < Duration::from_millis(4), "{:?}", times[250]);
    });
}
