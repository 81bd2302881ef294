//! One host that runs the import of HAProxy's file.

mod firewalls;
mod http;
mod servers;
mod tcp;

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Connection, Lab, VIPS, eventually};
use serde_json::Value;

use super::pair::{import, instance};
use super::{TIMEOUT, lab};

type Case = fn(&Balancer<'_>) -> Result<()>;

const CASES: [(&str, Case); 17] = [
    ("range", tcp::a_large_range_keeps_the_clients_port),
    ("round robin", tcp::connections_take_turns),
    ("retry", tcp::the_only_server_is_retried),
    ("timeout", tcp::clients_of_a_dead_server_are_disconnected),
    ("queue", tcp::clients_wait_for_room),
    ("second card", tcp::a_client_on_a_second_card_is_served),
    ("requests", http::requests_leave_a_server_that_is_down),
    ("silent server", http::requests_leave_an_idle_connection_to_a_silent_server),
    ("only server silent", http::requests_do_not_wait_for_a_server_that_is_known_to_be_silent),
    ("first check", http::requests_wait_for_the_first_check),
    ("unusual", http::unusual_exchanges_pass),
    ("log", http::each_request_is_logged_as_text),
    ("stalled log", http::a_stalled_log_stalls_nothing_else),
    ("proxied servers", servers::proxied_servers_are_drained),
    ("kernel servers", servers::kernel_servers_are_drained),
    ("backup", servers::sticky_clients_stay_on_a_backup),
    ("reload", servers::a_broken_file_fails_the_reload),
];

#[test]
fn everyday_situations_go_as_with_haproxy() -> Result<()> {
    let lab = lab()?;
    let balancer = Balancer::start(&lab)?;

    let filter = std::env::var("KUBE_VIP_CASE").unwrap_or_default();
    let mut failures = Vec::new();
    for (name, case) in CASES.iter().filter(|(name, _)| name.contains(&filter)) {
        let start = Instant::now();
        if let Err(error) = case(&balancer) {
            failures.push(format!("{name}: {error:#}"));
        }
        println!("{name}: {:.1?}", start.elapsed());
    }

    ensure!(failures.is_empty(), "{}\n{}", failures.join("\n\n"), balancer.agent.log());
    Ok(())
}

/// The agent of n1, which holds the VIP.
struct Balancer<'a> {
    lab: &'a Lab,
    agent: Agent,
}

impl<'a> Balancer<'a> {
    fn start(lab: &'a Lab) -> Result<Self> {
        let mut agent = Agent::start_with(lab.host("n1"), &file(lab, None)?)?;
        agent.wait_until("the VIP", |status| status["vips"][0]["held"] == true)?;
        Ok(Self { lab, agent })
    }

    /// Imports these sections of HAProxy's file, and reloads.
    fn serve(&self, sections: &str) -> Result<()> {
        self.reload(&file(self.lab, Some(sections))?)
    }

    fn reload(&self, file: &str) -> Result<()> {
        self.agent.rewrite_with(file)?;
        self.agent.cli(&["reload"]).map(drop)
    }

    fn connect(&self, port: u16) -> Result<Connection> {
        Connection::open(self.lab.host("c1"), vip(port))
    }

    /// Waits for a value in the status of the server at `address`.
    fn expect_server(&self, address: &str, key: &str, value: impl Into<Value>) -> Result<()> {
        let value = value.into();
        eventually(TIMEOUT, &format!("{key} {value} of {address}"), || {
            let status: Value = serde_json::from_str(&self.agent.cli(&["status", "-o", "json"])?)?;
            let servers = status["servers"].as_array().context("the status has no servers")?;
            let found =
                servers.iter().any(|server| server["address"] == address && server[key] == value);
            ensure!(found, "{servers:#?}");
            Ok(())
        })
    }

    /// Waits for a line of the access log with all these parts.
    fn expect_logged(&self, parts: &[&str]) -> Result<String> {
        eventually(TIMEOUT, &format!("a log line with {parts:?}"), || {
            let log = self.agent.output();
            let line = log.lines().find(|line| parts.iter().all(|part| line.contains(part)));
            line.map(str::to_owned).with_context(|| log.clone())
        })
    }
}

fn file(lab: &Lab, sections: Option<&str>) -> Result<String> {
    let keepalived = instance("main", "eth0", "10.77.0.100/24", "").replace("PRIORITY", "100");
    let imported = import(lab.host("n1"), &keepalived, sections)?;
    Ok(imported + "\nprometheusServer: ':2112'\nprometheusDetails: true\n")
}

fn vip(port: u16) -> SocketAddr {
    (VIPS[0], port).into()
}
