//! Compares kube-vip with MetalLB in L2 mode. Both run beside kube-proxy on three nodes, with the same objects and
//! their default timers.

use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{
    Burst, Lab, MetalLb, Process, Services, Speakers, Topology, eventually, kube_proxy, responders,
};

use crate::failover::milliseconds;
use crate::measure::Samples;
use crate::outage::TIMINGS;
use crate::progress;
use crate::report::Row;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 110));
const TIMEOUT: Duration = Duration::from_secs(60);
const OUTAGE: Duration = Duration::from_secs(20);
const SERVICES: u8 = 10;
const CONNECTIONS: usize = 150;

pub(crate) fn measure(directory: Option<&Path>, quick: bool) -> Result<Vec<Row>> {
    let directory =
        directory.context("pass --peer with the directory that tests/README.md describes")?;
    let mut rows = Vec::new();
    for (name, is_metallb) in [("kube-vip", false), ("MetalLB", true)] {
        progress(name);
        let measured = Subject::start(directory, is_metallb)?.measure(if quick { 3 } else { 5 })?;
        rows.extend(
            measured.into_iter().map(|row| Row { what: format!("{}: {name}", row.what), ..row }),
        );
    }
    rows.sort_by(|one, other| one.what.cmp(&other.what));
    Ok(rows)
}

/// Installs MetalLB's CRDs, and a pool that is announced by ARP.
pub(crate) fn create_pool(cluster: &Services, directory: &Path) -> Result<()> {
    let addresses = "addresses: [10.77.0.110-10.77.0.139]";
    MetalLb::install_crds(cluster, Some(directory))?;
    MetalLb::apply(&cluster.admin, "IPAddressPool", "main", addresses)?;
    MetalLb::apply(&cluster.admin, "L2Advertisement", "main", "")
}

struct Subject {
    metallb: Option<MetalLb>,
    speakers: Speakers,
    _proxies: Vec<Process>,
    cluster: Services,
}

impl Subject {
    fn start(directory: &Path, is_metallb: bool) -> Result<Self> {
        let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
        lab.pod_network()?;
        let mut cluster = Services::without_agents(lab)?;
        create_pool(&cluster, directory)?;
        let _proxies =
            cluster.lab.nodes().map(|it| kube_proxy(&cluster.server, it)).collect::<Result<_>>()?;
        for node in cluster.node_names() {
            cluster.run_pod(&node, "web")?;
            if !is_metallb {
                cluster
                    .start_agent(&node, &[&TIMINGS[..], &[("metallb_enable", "true")]].concat())?;
            }
        }
        let speakers = Speakers::Real(directory.to_owned());
        let metallb = is_metallb.then(|| MetalLb::start(&cluster, &speakers)).transpose()?;
        Ok(Self { metallb, speakers, _proxies, cluster })
    }

    fn measure(mut self, rounds: usize) -> Result<Vec<Row>> {
        self.new_service(0)?;
        self.settle()?;
        let created: Samples =
            (1..SERVICES).map(|it| self.new_service(it)).collect::<Result<_>>()?;
        let memory = self.memory()?;
        let (mut failovers, mut survivors) = (Samples::default(), Samples::default());
        for _ in 0..rounds {
            let mut held =
                self.cluster.client.connect(Burst::new((ADDRESS, 80), CONNECTIONS).hold())?.held;
            let (owner, gap) = self.lose_owner()?;
            failovers.add(gap);
            held.retain(|(backend, _)| !backend.host.starts_with(&owner));
            let alive = std::thread::scope(|scope| {
                let all =
                    Vec::from_iter(held.iter_mut().map(|(_, it)| scope.spawn(|| it.who().is_ok())));
                all.into_iter().filter_map(|it| it.join().ok()).filter(|is_alive| *is_alive).count()
            });
            survivors.add(100.0 * alive as f64 / held.len() as f64);
            self.power_on(&owner)?;
            self.settle()?;
        }
        let gap = self.cluster.unanswered(ADDRESS, |cluster| {
            cluster.server.process().kill().map(|()| sleep(OUTAGE))
        })?;
        Ok(vec![
            Row::of("new Service to first connection", "ms", &created),
            Row::single("resident memory of all processes", "MiB", memory),
            Row::of("owner's host lost, ARP unanswered", "ms", &failovers),
            Row::of(
                "owner's host lost, connections to other nodes' Pods that survive",
                "%",
                &survivors,
            ),
            Row::single("API server stopped, longest gap", "ms", milliseconds(gap)),
            Row::single("API server stopped and owner's host lost", "ms", self.lose_owner()?.1),
        ])
    }

    fn new_service(&self, number: u8) -> Result<f64> {
        // kube-proxy syncs at most once a second.
        sleep(Duration::from_millis(2100));
        let (client, address) =
            (self.cluster.lab.host("c1"), Ipv4Addr::new(10, 77, 0, 110 + number));
        let since = Instant::now();
        self.cluster.serve_with(&format!("s{number}"), "web", "", "ipFamilyPolicy: SingleStack")?;
        client.in_net(|| {
            while TcpStream::connect_timeout(&(address, 80).into(), Duration::from_millis(10))
                .is_err()
            {
                ensure!(since.elapsed() < TIMEOUT, "{address} is not served");
            }
            Ok(milliseconds(since.elapsed()))
        })
    }

    /// MetalLB's speakers all answer until they have found each other.
    fn settle(&mut self) -> Result<()> {
        self.cluster.agents.iter_mut().try_for_each(|agent| agent.wait_ready().map(drop))?;
        sleep(Duration::from_secs(6));
        eventually(TIMEOUT, "one owner", || {
            ensure!(responders(self.cluster.lab.host("c1"), ADDRESS)?.len() == 1);
            self.cluster.expect_new_client(ADDRESS, Duration::from_secs(1))
        })
    }

    fn memory(&mut self) -> Result<f64> {
        let agents = self.cluster.agents.iter_mut().map(|agent| &*agent.process());
        let all = agents.chain(self.metallb.iter().flat_map(|it| it.processes.values()));
        Ok(all.map(Process::resident).sum::<Result<u64>>()? as f64 / f64::from(1 << 20))
    }

    fn lose_owner(&mut self) -> Result<(String, f64)> {
        let owner = self.cluster.lab.owner_of(ADDRESS)?;
        let gap = self.cluster.unanswered(ADDRESS, |cluster| {
            match &mut self.metallb {
                Some(metallb) => {
                    cluster.lab.unplug(&owner).map(|()| drop(metallb.processes.remove(&owner)))?;
                }
                None => cluster.power_off(&owner)?,
            }
            cluster.owner_other_than(ADDRESS, &owner).map(drop)
        })?;
        Ok((owner, milliseconds(gap)))
    }

    fn power_on(&mut self, node: &str) -> Result<()> {
        let Some(metallb) = &mut self.metallb else { return self.cluster.power_on(node) };
        self.cluster.lab.plug_in(node)?;
        metallb.run(&self.cluster, self.cluster.lab.host(node), &self.speakers)
    }
}
