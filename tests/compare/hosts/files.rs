//! Writes `keepalived.conf` and `haproxy.cfg`, which both sides get.

use lab::VIPS;

use super::addresses;
use super::plan::{Balance, Check, Section, Server};

/// Each host has its own `/run`.
pub(super) const ADMIN_SOCKET: &str = "/run/haproxy.sock";
pub(super) const STATE_FILE: &str = "/run/haproxy.state";

/// HAProxy keeps its stick tables through a reload only if it is its own peer.
pub(super) const LOCAL_PEER: &str = "this-host";

pub(super) fn keepalived(priority: u8) -> String {
    let mut text = String::new();
    for (id, vip) in (1..).zip(VIPS) {
        text += &format!(
            "vrrp_instance vip{id} {{
  interface eth0
  virtual_router_id {id}
  version 3
  advert_int 0.4
  priority {priority}
  virtual_ipaddress {{
    {vip}
  }}
}}
"
        );
    }
    text
}

/// Each reload moves the section `spare`, so that a scenario sees a changed file even when it is replayed alone.
pub(super) fn haproxy(sections: &[Section], reloads: u16) -> String {
    let mut text = format!(
        "global
  maxconn 4000
  stats socket {ADMIN_SOCKET} level admin expose-fd listeners
  server-state-file {STATE_FILE}
peers reloads
  peer {LOCAL_PEER} 127.0.0.1:1024
defaults
  load-server-state-from-file global
  timeout connect 1s
listen spare
  bind {}:{}
  timeout client 30s
  timeout server 30s
  server s1 {}
",
        VIPS[0],
        7000 + reloads,
        addresses::server(0, 0, false),
    );

    for (index, section) in sections.iter().enumerate() {
        if section.is_removed {
            continue;
        }
        text += &format!("listen {}\n", name(index));
        for line in [settings(index, section), servers(index, section)].concat() {
            text += &format!("  {line}\n");
        }
    }
    text
}

pub(super) fn name(section: usize) -> String {
    format!("web{section}")
}

fn settings(index: usize, section: &Section) -> Vec<String> {
    let frontend = addresses::frontend(index, section.is_ipv6);
    let address = match (section.is_wildcard, section.is_ipv6) {
        (false, _) => frontend.ip().to_string(),
        (true, false) => "*".to_owned(),
        (true, true) => "::".to_owned(),
    };
    let mut lines = vec![
        format!("bind {address}:{}", frontend.port()),
        format!("mode {}", if section.is_http { "http" } else { "tcp" }),
        format!("retries {}", section.retries),
    ];

    match section.balance {
        Balance::Roundrobin => lines.push("balance roundrobin".into()),
        Balance::Leastconn => lines.push("balance leastconn".into()),
        Balance::Source => lines.push("balance source".into()),
        Balance::Stick => {
            lines.push("balance roundrobin".into());
            lines.push("stick-table type ipv6 size 1k expire 30m peers reloads".into());
            lines.push("stick on src".into());
        }
    }

    if section.redispatches {
        lines.push("option redispatch".into());
    }
    if section.check == Check::Http {
        lines.push("option httpchk GET /check".into());
    }

    for (name, seconds) in [
        ("client", section.timeout),
        ("server", section.timeout),
        ("queue", section.queue_timeout),
        ("tunnel", section.tunnel_timeout),
        ("http-keep-alive", section.keep_alive_timeout),
    ] {
        if seconds > 0 {
            lines.push(format!("timeout {name} {seconds}s"));
        }
    }
    lines
}

fn servers(index: usize, section: &Section) -> Vec<String> {
    let mut options = String::new();
    if section.check != Check::None {
        options += " check inter 1s fall 2 rise 2";
    }
    if section.maxconn > 0 {
        options += &format!(" maxconn {}", section.maxconn);
    }

    let mut lines = Vec::new();
    for (number, server) in section.servers.iter().enumerate() {
        let role = match server {
            Server::Weight(weight) => format!("weight {weight}"),
            Server::Backup => "backup".to_owned(),
            Server::Absent => continue,
        };
        let address = addresses::server(index, number, section.is_ipv6);
        let (ip, port) = (address.ip(), address.port());

        // A stick table's entry for a removed server would otherwise pass to the next one.
        let id = number + 1;
        lines.push(format!("server s{id} {ip}:{port} id {id} {role}{options}"));
    }
    lines
}
