//! A rolling update of Pods under continuous client traffic.
//!
//! `KUBE_VIP_ROLLING` sets the number of Pods to replace (default: 24, or 12 in a brief run).

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use lab::{Burst, Client, Pod, Services, brief_or, eventually};

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 110));
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Pods of the app, and how many are replaced at a time.
const PODS: usize = 24;
const AT_ONCE: usize = 6;

/// Termination grace period, far longer than one test connection.
const GRACE: Duration = Duration::from_millis(500);

/// Connections per burst. Source addresses and ports are not reused within `TCP_TIMEWAIT_LEN` (one minute).
const BURST: usize = 200;
const FIRST_PORT: usize = 20_000;
const CLIENTS: usize = 8;

fn client(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 220 + number as u8)
}

fn burst(number: usize) -> Burst {
    let first = FIRST_PORT + number % BURST * BURST;
    let ports = first as u16..=(first + BURST - 1) as u16;
    let source = client(number / BURST % CLIENTS);
    Burst::new(SocketAddr::new(ADDRESS, 80), BURST).source(source.into()).ports(ports)
}

/// Waits until clients reach exactly the current Pods.
fn expect_all(cluster: &Services) -> Result<()> {
    let pods: BTreeSet<&str> = cluster.pods().iter().map(Pod::name).collect();
    eventually(Duration::from_secs(30), "all Pods behind the address", || {
        let burst = Burst::new(SocketAddr::new(ADDRESS, 80), 600).timeout(Duration::from_secs(2));
        let reached = cluster.client.connect(burst)?.by_host;
        ensure!(reached.keys().eq(&pods), "{reached:?} instead of {pods:?}");
        Ok(())
    })
}

/// The agents cannot react before the EndpointSlice controller, whose retries take longer than [`GRACE`].
fn await_drained_endpoints(cluster: &Services) -> Result<()> {
    const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name%3Dweb";
    let began = Instant::now();
    eventually(Duration::from_secs(30), "the drain in the EndpointSlices", || {
        let slices = cluster.admin.get(SLICES)?;
        let items = slices["items"].as_array().into_iter().flatten();
        let items = items.filter(|it| it["addressType"] == "IPv4");
        let endpoints = items.filter_map(|it| it["endpoints"].as_array()).flatten();
        let ready: Vec<bool> = endpoints.map(|it| it["conditions"]["ready"] == true).collect();
        ensure!(
            ready.len() == PODS + AT_ONCE && ready.iter().filter(|it| **it).count() == PODS,
            "{slices}"
        );
        Ok(())
    })?;
    println!("the drain was published after {:?}", began.elapsed());
    Ok(())
}

#[test]
fn a_rolling_update_loses_no_connection() -> Result<()> {
    let wanted = std::env::var("KUBE_VIP_ROLLING").ok().and_then(|text| text.parse().ok());
    let wanted = wanted.unwrap_or(brief_or(PODS / 2, PODS));
    Services::start(&[])?.explain(|cluster| {
        let start = |cluster: &mut Services, number: usize| {
            cluster.run_pod(NODES[number % NODES.len()], "web")
        };
        let mut pods = (0..PODS).map(|it| start(cluster, it)).collect::<Result<VecDeque<_>>>()?;
        cluster.serve(
            "web",
            "web",
            &format!("annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}"),
        )?;
        expect_all(cluster)?;

        let host = cluster.lab.host("c1");
        (0..CLIENTS).try_for_each(|number| {
            let address = format!("{}/24", client(number));
            host.run(&["ip", "address", "add", &address, "dev", "eth0"]).map(drop)
        })?;
        let client = Client::start(host)?;
        let (is_over, started) = (AtomicBool::new(false), Instant::now());
        let (replaced, connections) = std::thread::scope(|scope| {
            let clients = scope.spawn(|| {
                let mut bursts = 0;
                while !is_over.load(Ordering::Relaxed) {
                    client.connect(burst(bursts))?.expect_all(BURST)?;
                    bursts += 1;
                }
                Ok::<_, anyhow::Error>(bursts * BURST)
            });
            let mut replace = || {
                for number in (0..wanted).step_by(AT_ONCE) {
                    for more in 0..AT_ONCE {
                        pods.push_back(start(cluster, number + more)?);
                    }
                    let old: Vec<String> = pods.drain(..AT_ONCE).collect();
                    old.iter().try_for_each(|name| cluster.drain_pod(name))?;
                    await_drained_endpoints(cluster)?;
                    std::thread::sleep(GRACE);
                    old.iter().try_for_each(|name| cluster.end_pod(name))?;
                }
                Ok::<_, anyhow::Error>(wanted.next_multiple_of(AT_ONCE))
            };
            let replaced = replace();
            is_over.store(true, Ordering::Relaxed);
            let connections = clients.join().map_err(|_| anyhow!("a panic, see above"))?;
            Ok::<_, anyhow::Error>((replaced?, connections?))
        })?;
        println!(
            "{replaced} Pods in {:?}, {connections} connections, none lost",
            started.elapsed()
        );
        expect_all(cluster)
    })
}
