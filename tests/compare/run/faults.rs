//! Injects faults. Those of agents, and bursts, spare the reference, which only makes it stricter.

use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Agent, eventually};
use serde_json::{Value, json};

use super::addresses::Addresses;
use super::burst::Burst;
use super::deployment::API_TIMEOUT;
use super::round::{Labs, concurrently};
use super::side::{API_HOST, lock};
use crate::names::name;
use crate::plan::sequence::{Family, Fault, FaultKind, Node, Protocol, Round};
use crate::record::Outage;
use crate::time::{Millis, Span, now, sleep};

const AGENT_TIMEOUT: Duration = Duration::from_secs(90);

impl Labs {
    /// Injects a fault, and reverts it after `length`.
    pub(super) fn inject(&self, fault: Fault, length: Millis) -> Result<Outage> {
        let node = fault.node;
        let from = now();

        match fault.kind {
            FaultKind::Silence => {
                for side in self.sides() {
                    side.set_silent(node, true)?;
                }
                sleep(length);
                for side in self.sides() {
                    side.set_silent(node, false)?;
                }
            }
            FaultKind::Unplug => {
                self.set_switch_port(node, "down")?;
                sleep(length);
                self.set_switch_port(node, "up")?;
            }
            FaultKind::Reboot => self.reboot(node, length)?,
            FaultKind::Loss | FaultKind::CutApi => self.filter_frames(fault, length)?,
            FaultKind::StopAgent | FaultKind::KillAgent | FaultKind::FreezeAgent => {
                self.interrupt_agent(fault, length)?;
            }
            FaultKind::LimitPing => {
                self.ours.lab.limit_pings(Some(1))?;
                sleep(length);
                self.ours.lab.limit_pings(None)?;
            }
            FaultKind::Cordon => {
                self.patch_node(node, &unschedulable(true))?;
                sleep(length);
                self.patch_node(node, &unschedulable(false))?;
            }
            FaultKind::Drain => {
                let patch = if self.ours.is_routed { drain_annotation } else { exclusion_label };
                self.patch_node(node, &patch(Some("true")))?;
                sleep(length);
                self.patch_node(node, &patch(None))?;
            }
            FaultKind::FreezeApi | FaultKind::KillApi => self.interrupt_api(fault.kind, length)?,
            FaultKind::BurstTcp4 => self.burst(node, Protocol::Tcp, Family::V4)?,
            FaultKind::BurstTcp6 => self.burst(node, Protocol::Tcp, Family::V6)?,
            FaultKind::BurstUdp4 => self.burst(node, Protocol::Udp, Family::V4)?,
            FaultKind::BurstUdp6 => self.burst(node, Protocol::Udp, Family::V6)?,
        }

        let span = Span::new(from, now());
        if fault.kind == FaultKind::KillApi {
            self.wait_for_proxy_watches()?;
        }
        Ok(Outage { fault, length, span, proxy_backoff: now() - span.to })
    }

    /// Gives the shared Lease to n1, so that a replay's faults hit the same roles.
    pub(super) fn reset_owner(&self) -> Result<()> {
        let has_one_owner = !self.mode.elects_per_service() && !self.ours.is_routed;
        if !has_one_owner || self.expect_first_owner().is_ok() {
            return Ok(());
        }

        for node in Node::all().into_iter().skip(1) {
            self.patch_node(node, &exclusion_label(Some("true")))?;
        }
        eventually(AGENT_TIMEOUT, "a handover to n1", || self.expect_first_owner())?;
        for node in Node::all().into_iter().skip(1) {
            self.patch_node(node, &exclusion_label(None))?;
        }
        Ok(())
    }

    fn expect_first_owner(&self) -> Result<()> {
        let holder = self.ours.api_server().holder("plndr-svcs-lock")?;
        ensure!(holder.as_deref() == Some("n1"), "the holder is {holder:?}");
        Ok(())
    }

    fn set_switch_port(&self, node: Node, setting: &str) -> Result<()> {
        for side in self.sides() {
            side.switch.send(&format!("link set {} {setting}", name(&node)))?;
        }
        Ok(())
    }

    fn reboot(&self, node: Node, length: Millis) -> Result<()> {
        let mut agent = self.ours.agent(node);
        self.set_switch_port(node, "down")?;
        agent.process().kill()?;
        let end = now() + length;
        agent.cli(&["cleanup", "--all"])?;
        sleep(end - now());

        self.set_switch_port(node, "up")?;
        restart(&mut agent)
    }

    fn filter_frames(&self, fault: Fault, length: Millis) -> Result<()> {
        let node = name(&fault.node);
        for side in self.sides() {
            if fault.kind == FaultKind::Loss {
                side.lab.lose(&node, 5)?;
            } else {
                side.lab.partition(&[&node], &[API_HOST])?;
            }
        }

        sleep(length);
        for side in self.sides() {
            side.lab.heal()?;
        }
        Ok(())
    }

    fn interrupt_agent(&self, fault: Fault, length: Millis) -> Result<()> {
        let mut agent = self.ours.agent(fault.node);
        agent.process().expect_running()?;

        if fault.kind == FaultKind::FreezeAgent {
            agent.process().freeze()?;
            sleep(length);
            return agent.process().thaw();
        }

        if fault.kind == FaultKind::StopAgent {
            agent.stop()?;
        } else {
            agent.process().kill()?;
        }
        sleep(length);
        restart(&mut agent)
    }

    fn patch_node(&self, node: Node, patch: &Value) -> Result<()> {
        // That node stays excluded.
        if self.ours.surroundings.lacks_route(node) && *patch == exclusion_label(None) {
            return Ok(());
        }

        let _api = self.wait_for_api();
        let path = format!("/api/v1/nodes/{}", name(&node));
        for side in self.sides() {
            eventually(API_TIMEOUT, "patching a Node", || side.admin().merge(&path, patch))?;
        }
        Ok(())
    }

    fn interrupt_api(&self, kind: FaultKind, length: Millis) -> Result<()> {
        let _outage = self.api.write().unwrap_or_else(PoisonError::into_inner);
        concurrently(self.sides(), |side| {
            let mut server = side.api_server();
            if kind == FaultKind::FreezeApi {
                server.process().freeze()?;
                sleep(length);
                server.process().thaw()
            } else {
                server.process().kill()?;
                sleep(length);
                server.restart()
            }
        })?;
        Ok(())
    }

    /// Waits until our side's kube-proxies serve a new Service. client-go retries a watch after a random time.
    fn wait_for_proxy_watches(&self) -> Result<()> {
        let name = format!("watch-{}", now());
        let endpoint = self.ours.lab.host(API_HOST).v4();
        let objects = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default}},
               spec: {{ports: [{{port: 6443}}]}}}}\n---
             {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
               metadata: {{name: {name}, namespace: default, labels: {{kubernetes.io/service-name: {name}}}}},
               ports: [{{port: 6443}}], endpoints: [{{addresses: [{endpoint}]}}]}}"
        );

        let api = self.wait_for_api();
        eventually(API_TIMEOUT, "creating a Service", || self.ours.admin().apply(&objects))?;
        let address = self.ours.cluster_address(&name)?;
        drop(api);

        self.ours.wait_for_kube_proxies(address)
    }

    fn burst(&self, node: Node, protocol: Protocol, family: Family) -> Result<()> {
        let _only_burst = lock(&self.burst);
        let side = &self.ours;
        let scenario = Round::MAX_SCENARIOS as u8;
        let addresses = Addresses { round: self.round, scenario, is_routed: side.is_routed };
        let burst = Burst { side, addresses, node, protocol, family };

        let api = self.wait_for_api();
        burst.create_service()?;
        drop(api);

        burst.send()?;

        let _api = self.wait_for_api();
        burst.delete_service()
    }
}

fn restart(agent: &mut Agent) -> Result<()> {
    agent.restart()?;
    eventually(AGENT_TIMEOUT, "the restarted agent", || agent.wait_ready())?;
    Ok(())
}

fn unschedulable(value: bool) -> Value {
    json!({ "spec": { "unschedulable": value } })
}

fn drain_annotation(value: Option<&str>) -> Value {
    json!({ "metadata": { "annotations": { "kube-vip.io/drain": value } } })
}

pub(super) fn exclusion_label(value: Option<&str>) -> Value {
    let labels = json!({ "node.kubernetes.io/exclude-from-external-load-balancers": value });
    json!({ "metadata": { "labels": labels } })
}
