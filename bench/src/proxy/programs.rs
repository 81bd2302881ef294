//! Starts each proxy with one port in TCP mode and one in HTTP mode.

use std::fs;
use std::net::SocketAddr;
use std::thread::available_parallelism;

use anyhow::{Context as _, Result};
use lab::{Agent, Connection, Host, Process, TIMEOUT, eventually};

/// The agent's proxy has a thread for each core, up to this many.
const MAX_THREADS: usize = 8;

enum Program {
    KubeVip(Box<Agent>),
    Haproxy(Process),
}

pub(super) struct Proxy {
    pub name: &'static str,
    pub tcp: SocketAddr,
    pub http: SocketAddr,
    program: Program,
}

impl Proxy {
    /// `backends` are for TCP mode and for HTTP mode.
    pub(super) fn kube_vip(host: &Host, backends: [SocketAddr; 2]) -> Result<Self> {
        let tcp = SocketAddr::from((host.v4(), 80));
        let http = SocketAddr::from((host.v4(), 81));

        let mut config = "interface: eth0\nsingleNode: true\nloadBalancers:\n".to_owned();
        for (mode, frontend, backend) in [("tcp", tcp, backends[0]), ("http", http, backends[1])] {
            config += &format!(
                "- port: {}
  listen: {}
  forwardingMethod: proxy
  mode: {mode}
  accessLog: text
  timeouts: {{connect: 1m, client: 1m, server: 1m}}
  healthCheck: {{type: none}}
  backends: [{{address: {}, port: {}}}]
",
                frontend.port(),
                frontend.ip(),
                backend.ip(),
                backend.port(),
            );
        }

        let mut agent = Agent::start_with(host, &config)?;
        agent.wait_ready()?;
        // Like HAProxy. With the lab's priority, a proxy preempts the client and the server at each message.
        agent.process().reset_priority();
        Ok(Self { name: "kube-vip", tcp, http, program: Program::KubeVip(Box::new(agent)) })
    }

    pub(super) fn haproxy(
        host: &Host,
        backends: [SocketAddr; 2],
        connections: usize,
    ) -> Result<Self> {
        let tcp = SocketAddr::from((host.v4(), 90));
        let http = SocketAddr::from((host.v4(), 91));
        let threads = available_parallelism()?.get().min(MAX_THREADS);

        let config = format!(
            "global
  nbthread {threads}
  maxconn {}
  log stdout format raw local0
defaults
  log global
  timeout connect 1m
  timeout client 1m
  timeout server 1m
listen tcp
  bind {tcp}
  mode tcp
  option tcplog
  server one {}
listen http
  bind {http}
  mode http
  option httplog
  server one {}
",
            connections + 100,
            backends[0],
            backends[1],
        );
        let file = host.directory().join("haproxy.cfg");
        fs::write(&file, config)?;

        let mut command = host.command("haproxy");
        command.arg("-f").arg(file);
        let process = host.spawn("haproxy", command)?;
        eventually(TIMEOUT, "HAProxy", || Connection::open(host, tcp))
            .with_context(|| process.log())?;
        Ok(Self { name: "HAProxy", tcp, http, program: Program::Haproxy(process) })
    }

    pub(super) fn process(&mut self) -> &Process {
        match &mut self.program {
            Program::KubeVip(agent) => agent.process(),
            Program::Haproxy(process) => process,
        }
    }

    /// The lines of the access log, which is standard output.
    pub(super) fn log_lines(&mut self) -> usize {
        self.process().output().lines().count()
    }
}
