//! The image archive with the Helm chart and with the kustomize bases: installed from the release files,
//! upgraded and removed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::release::{self, VERSION};
use lab::{Connection, eventually, kubernetes_program, owner};

use super::services::{ADDRESS, web};
use super::shared::alone;
use crate::rig::{Site, VIP};

const TIMEOUT: Duration = Duration::from_mins(3);

/// The commands of one installation method.
struct InstallMethod {
    /// The Pods' `app.kubernetes.io/name`, one for each DaemonSet.
    agents: &'static [&'static str],
    install: &'static str,
    upgrade: &'static str,
    /// An agent cannot tell its removal from an update, so `vip_keeponexit` is switched off first.
    release: &'static str,
    remove: &'static str,
}

const CHART: InstallMethod = InstallMethod {
    agents: &["kube-vip"],
    install: "./helm install kube-vip kube-vip-$VERSION.tgz -n kube-system \
        --set env.cp_enable=true --set config.address=$VIP",
    upgrade: "./helm upgrade kube-vip kube-vip-$VERSION.tgz -n kube-system --reuse-values \
        --set image.tag=next",
    release: "kubectl -n kube-system set env daemonset/kube-vip vip_keeponexit=false",
    remove: "./helm uninstall kube-vip -n kube-system",
};

const KUSTOMIZE: InstallMethod = InstallMethod {
    agents: &["kube-vip-control-plane", "kube-vip-services"],
    install: r#"tar xf kube-vip-$VERSION-kustomize.tar.gz
        sed -i "s/192.168.0.40/$VIP/; /newName/d; s/newTag:.*/newTag: $VERSION/" kustomize/example/*
        kubectl apply -k kustomize/example"#,
    upgrade: "sed -i 's/newTag:.*/newTag: next/' kustomize/example/*
        kubectl apply -k kustomize/example",
    release: "kubectl -n kube-system set env daemonset kube-vip-ds-control-plane kube-vip-ds-services \
        vip_keeponexit=false",
    remove: "kubectl delete -k kustomize/example",
};

/// Prints the parts of the node and the cluster that an installation changes. The kubelet makes the
/// directory /run/kube-vip and never removes it.
const STATE: &str = "ip -br addr show eth0; ip rule; tc qdisc show dev eth0
    bpftool net show dev eth0
    find /sys/fs/bpf /var/lib/kube-vip
    [ ! -d /run/kube-vip ] || ls -A /run/kube-vip
    grep -s . /proc/sys/net/ipv4/conf/{all,eth0}/*
    { nft list tables
      kubectl get -A -o name daemonset,pod,serviceaccount,role,rolebinding,clusterrole,clusterrolebinding
    } | sed -n '/kube.vip/p'";

#[test]
#[ignore = "needs a release build"]
fn chart_and_kustomize_bases_with_the_image() -> Result<()> {
    alone(|| {
        let site = Site::without_agent()?;
        bring_release(&site)?;
        site.apply("n1", &web())?;
        site.kubectl("n1", &format!("annotate service web kube-vip.io/loadbalancerIPs={ADDRESS}"))?;
        // kube-proxy sets route_localnet when it starts.
        eventually(TIMEOUT, "kube-proxy", || {
            shell(&site, "grep -q 1 /proc/sys/net/ipv4/conf/all/route_localnet")
        })?;
        for form in [CHART, KUSTOMIZE] {
            life_cycle(&site, &form).with_context(|| {
                form.agents.iter().map(|name| site.state("service/web", name)).collect::<String>()
            })?;
        }
        Ok(())
    })
}

/// Copies the release files to the node, hides the repository from it, and imports the image.
fn bring_release(site: &Site) -> Result<()> {
    let repository = fs::canonicalize(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    site.node("n1").shell(&format!(
        "cp -rL '{}' /opt/release; cp '{}' /opt/release/helm; mount -t tmpfs tmpfs '{}'",
        release::directory()?.display(),
        kubernetes_program("helm")?.display(),
        repository.display()
    ))?;
    let import = "ctr -n k8s.io images import kube-vip-$VERSION-image.tar
        image=$(ctr -n k8s.io images list -q | grep /kube-vip:)
        ctr -n k8s.io images tag $image ${image%:*}:next";
    shell(site, import).map(drop)
}

fn shell(site: &Site, commands: &str) -> Result<String> {
    site.node("n1").shell(&format!("cd /opt/release; VERSION={VERSION} VIP={VIP}\n{commands}"))
}

fn life_cycle(site: &Site, form: &InstallMethod) -> Result<()> {
    let found = shell(site, STATE)?;
    roll_out(site, form, form.install)?;
    let mut held = Connection::open(site.client(), (ADDRESS, 80).into())?;
    held.echo("before")?;
    roll_out(site, form, form.upgrade)?;
    held.echo("after").context("a connection from before the upgrade")?;
    roll_out(site, form, form.release)?;
    shell(site, form.remove)?;
    eventually(TIMEOUT, "the node as it was found", || {
        let left = shell(site, STATE)?;
        ensure!(left == found, "found:\n{found}\nleft:\n{left}");
        for address in [VIP, ADDRESS.into()] {
            ensure!(owner(site.client(), address).is_err(), "{address} is still answered");
        }
        Ok(())
    })
}

/// Runs `commands`, and waits until new agents serve both addresses.
fn roll_out(site: &Site, form: &InstallMethod, commands: &str) -> Result<()> {
    println!("{commands}");
    let agents = || shell(site, "pgrep -fx '/kube-vip manager' || true");
    let old = agents()?;
    shell(site, commands)?;
    for name in form.agents {
        let status = "kubectl -n kube-system rollout status --timeout 3m daemonset";
        shell(site, &format!("{status} -l app.kubernetes.io/name={name}"))?;
    }
    eventually(TIMEOUT, "new agents serve", || {
        let now = agents()?;
        let new = now.lines().filter(|pid| old.lines().all(|old| old != *pid));
        ensure!(new.count() == form.agents.len(), "agents before: {old:?}, now: {now:?}");
        let pins = shell(site, "find /sys/fs/bpf/kube-vip")?;
        ensure!(pins.contains("egress-"), "no program is attached: {pins}");
        for address in [VIP, ADDRESS.into()] {
            owner(site.client(), address)?;
        }
        Connection::open(site.client(), (VIP, 6443).into())?;
        Connection::open(site.client(), (ADDRESS, 80).into())?.download(100_000)
    })?;
    site.reaches_address("n1")
}
