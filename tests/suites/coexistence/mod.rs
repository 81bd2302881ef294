//! Installing beside another load balancer, which must not notice, and taking over from it.

mod incumbent;
mod preflight;
mod site;
mod upgrade;

use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::jiff::Timestamp;
use lab::{MetalLb, who_has};
use serde_json::json;

use self::incumbent::{Election, Incumbent, Kind};
use self::site::{POOL, PRODUCTION, Site, TRIAL};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than agents watch a silent Lease or address before they take it.
const OUTAGE: Duration = Duration::from_secs(6);

/// The flags of an installation, and the class by which a Service asks for it.
#[derive(Clone, Copy)]
struct Trial {
    flags: &'static str,
    class: &'static str,
}

const NAMED: Trial = Trial { flags: "--installation main", class: "kube-vip.io/main" };
const UNNAMED: Trial =
    Trial { flags: "--lbClassName example.com/trial", class: "example.com/trial" };
const CLASS_ONLY: Trial =
    Trial { flags: "--lbClassName example.com/trial --lbClassOnly", ..UNNAMED };

#[test]
fn an_unnamed_installation_leaves_gos_lease_and_services_alone() -> Result<()> {
    try_beside(Kind::GoStandIn(Election::Shared), &[UNNAMED])
}

#[test]
fn a_named_installation_leaves_metallb_alone() -> Result<()> {
    try_beside(Kind::MetalLbStandIn, &[NAMED])
}

#[test]
fn variants_beside_gos_shared_lease() -> Result<()> {
    try_beside(Kind::GoStandIn(Election::Shared), &[CLASS_ONLY, NAMED])
}

#[test]
fn variants_beside_gos_lease_per_service() -> Result<()> {
    try_beside(Kind::GoStandIn(Election::PerService), &[UNNAMED, NAMED])
}

#[test]
fn variants_beside_a_balancer_that_only_the_link_shows() -> Result<()> {
    try_beside(Kind::Unknown, &[UNNAMED])
}

#[test]
fn variants_beside_another_installation() -> Result<()> {
    try_beside(Kind::Program(lab::program()?, Election::Shared), &[NAMED])
}

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn real_go_with_one_lease() -> Result<()> {
    let go = Kind::Program(path("KUBE_VIP_GO")?, Election::Shared);
    try_beside(go, &[UNNAMED, CLASS_ONLY, NAMED])
}

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn real_go_with_a_lease_per_service() -> Result<()> {
    try_beside(Kind::Program(path("KUBE_VIP_GO")?, Election::PerService), &[UNNAMED, NAMED])
}

#[test]
#[ignore = "needs KUBE_VIP_METALLB"]
fn real_metallb() -> Result<()> {
    try_beside(Kind::MetalLb(path("KUBE_VIP_METALLB")?), &[UNNAMED, NAMED])
}

/// These manifests do not say whether they replace Go's agents. The agents conclude it from the Lease.
#[test]
fn variants_of_a_plain_daemon_set_leave_go_alone() -> Result<()> {
    Site::run(|site| {
        let mut go = Incumbent::start(site, Kind::GoStandIn(Election::Shared))?;
        site.types("kube-vip manifest rbac | kubectl apply -f -")?;

        for (flags, node) in [(CLASS_ONLY.flags, "n2"), ("", "n1")] {
            site.types(&format!(
                "kube-vip manifest daemonset --services --inCluster --arp {flags} | kubectl apply -f -"
            ))?;
            site.undisturbed("installing", |site| {
                site.start_agent(node, &lab::program()?)?;
                site.expect_log("leaving the Services of Go kube-vip alone")
            })?;

            go.stop(site)?;
            sleep(OUTAGE);
            go.resume(site)?;
            site.remove_agents()?;
            site.types("kubectl -n kube-system delete lease kube-vip-balancers")?;
        }
        Ok(())
    })
}

#[test]
fn go_keeps_an_unpublished_address_and_gets_its_services_back() -> Result<()> {
    Site::run(|site| {
        let mut go = Incumbent::start(site, Kind::GoStandIn(Election::Shared))?;
        site.types(&format!(
            "kube-vip manifest install {POOL} {} --takeOver | kubectl apply -f -",
            UNNAMED.flags
        ))?;
        site.start_agent("n1", &lab::program()?)?;

        let address = "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.111}";
        site.cluster.serve("without-pods", "none", address)?;
        site.cluster.serve_with(
            "trial",
            "web",
            address,
            &format!("loadBalancerClass: {}", UNNAMED.class),
        )?;
        site.expect_condition("trial", "AddressRefused", "default/without-pods")?;

        go.stop(site)?;
        advance_renew_time(site)?;
        site.expect_served("production", &PRODUCTION)?;

        let _elector = incumbent::elect(site, Election::Shared)?;
        site.expect_condition("production", "LeftToOtherBalancer", "Go kube-vip")
    })
}

/// Leaves Go's Lease as if the node's clock had been fast. Our agent continues from that `renewTime`, so the renewals of
/// a returning Go kube-vip look older than its own.
fn advance_renew_time(site: &Site) -> Result<()> {
    let time = Timestamp::now() + Duration::from_secs(600);
    site.cluster.admin.merge(
        "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/plndr-svcs-lock",
        &json!({ "spec": { "renewTime": format!("{time:.6}") } }),
    )
}

fn path(variable: &str) -> Result<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).with_context(|| format!("{variable} is not set"))
}

/// Runs each trial from preflight to uninstall, and then takes over with the last.
fn try_beside(kind: Kind, trials: &[Trial]) -> Result<()> {
    Site::run(|site| {
        if let Kind::MetalLb(directory) = &kind {
            MetalLb::install_crds(&site.cluster, Some(directory))?;
        }
        let mut incumbent = Incumbent::start(site, kind)?;

        for trial in trials {
            install(site, *trial).with_context(|| format!("installing with {}", trial.flags))?;
            restart_both(site, &mut incumbent).context(trial.flags)?;
            site.undisturbed("uninstalling", |site| site.uninstall(trial.flags))?;
        }
        take_over(site, &mut incumbent, trials[trials.len() - 1]).context("taking over")
    })
}

fn install(site: &mut Site, trial: Trial) -> Result<()> {
    site.undisturbed("installing", |site| {
        let report = site.preflight(trial.flags)?;
        ensure!(report["harmful"] == false, "{report:#}");
        ensure!(report["services"][0]["action"] == "leave", "{report:#}");
        ensure!(report["required_class"] == trial.class, "{report:#}");

        site.install(trial.flags)?;
        if trial.flags != CLASS_ONLY.flags {
            site.expect_condition("production", "LeftToOtherBalancer", "--takeOver")?;
        }

        site.cluster.serve_with("other", "web", "", "ipFamilyPolicy: SingleStack")?;
        let class = format!("loadBalancerClass: {}", trial.class);
        site.cluster.serve_with("trial", "web", "", &class)?;
        site.expect_served("trial", &[TRIAL])?;

        site.install(&format!("{} --image registry.local/kube-vip:v2", trial.flags))?;
        site.expect_served("trial", &[TRIAL])?;

        let other = site.cluster.service("other")?;
        ensure!(other["metadata"]["labels"].is_null(), "it has not asked for us: {other}");
        site.types("kubectl delete service other").map(drop)
    })
}

/// As after a power cut, in which our agents return first and without their saved state.
fn restart_both(site: &mut Site, incumbent: &mut Incumbent) -> Result<()> {
    incumbent.stop(site)?;
    let before = site.cluster.service("production")?;

    site.remove_agents()?;
    site.roll_out(&lab::program()?)?;
    sleep(OUTAGE);
    ensure!(site.cluster.service("production")? == before, "the Service has changed");
    for address in PRODUCTION {
        let answers = who_has(site.cluster.lab.host("c1"), address.parse()?)?;
        ensure!(answers.is_empty(), "{address} was taken: {answers:?}");
    }

    incumbent.resume(site)?;
    site.expect_served("trial", &[TRIAL])
}

/// The Service keeps its addresses, although they are in no pool of ours.
fn take_over(site: &mut Site, incumbent: &mut Incumbent, trial: Trial) -> Result<()> {
    let addresses = site.cluster.ingress("production")?;
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();

    site.undisturbed("asking to take over", |site| {
        site.install(&format!("{} --takeOver", trial.flags))?;
        site.expect_condition("production", "LeftToOtherBalancer", "remove that")
    })?;

    incumbent.stop(site)?;
    let stopped = std::time::Instant::now();
    site.expect_served("production", &addresses)?;
    println!("served {:.1?} after the other load balancer had stopped", stopped.elapsed());
    for agent in &site.cluster.agents {
        ensure!(!agent.log().contains("allocation failed"), "the address was inherited");
        if incumbent.releases_leases() {
            ensure!(!agent.log().contains("waiting for older agents"), "they are gone");
        }
    }

    // It stays ours without the flag, and new Services need no class any more.
    site.install(trial.flags)?;
    site.expect_served("production", &addresses)?;
    site.cluster.serve_with("new", "web", "", "ipFamilyPolicy: SingleStack")?;
    site.expect_served("new", &[TRIAL])?;

    if trial.flags == NAMED.flags {
        expect_report_of_go(site)?;
    }
    Ok(())
}

/// As when Argo CD restores Go kube-vip after the takeover.
fn expect_report_of_go(site: &mut Site) -> Result<()> {
    site.types("kube-vip manifest pod --services --arp --noBPF | kubectl apply -f -")?;

    let doctor = format!("{} doctor --instance main || true", lab::program()?.display());
    let report = site.cluster.lab.host("n1").shell(&doctor)?;
    ensure!(report.contains("Go kube-vip runs as the Pod kube-system/kube-vip"), "{report}");
    Ok(())
}
