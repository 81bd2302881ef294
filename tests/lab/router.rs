//! Runs Debian 12's FRR, BIRD and GoBGP on a lab host.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::{Host, Process, eventually};

/// Names the directory with the unpacked packages.
const VARIABLE: &str = "KUBE_VIP_ROUTERS";

/// The timeout for sessions and routes, allowing for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

/// FRR wants a group of its own, and keeps files in /var/tmp. `$1` is the daemon's directory and `$2` the packages'.
const UNPACKED: &str = r#"
    mount --bind "$1/group" /etc/group && mount -t tmpfs none /var/tmp && cd "$1" || exit
    libraries=$(echo "$2"/lib/*-linux-gnu "$2"/usr/lib/*-linux-gnu "$2"/usr/lib/*-linux-gnu/frr | tr ' ' :)
    loader=$(echo "$2"/lib/*-linux-gnu/ld-linux-*) program=$2$3
    shift 3
    exec "$loader" --library-path "$libraries" "$program" "$@""#;

/// A running daemon; it ends when this is dropped.
#[derive(Debug)]
pub struct Router {
    host: Host,
    directory: PathBuf,
    processes: Vec<Process>,
}

impl Router {
    /// Starts zebra, bfdd and bgpd.
    pub fn frr(host: &Host, zebra: &str, bgpd: &str) -> Result<Self> {
        let mut router = Self::prepare(host, "frr")?;
        let directory = router.directory.display().to_string();
        for (name, config) in [("zebra", zebra), ("bfdd", ""), ("bgpd", bgpd)] {
            fs::write(router.directory.join(format!("{name}.conf")), config)?;
            let own = if name == "bfdd" { "--bfdctl bfdd.sock" } else { "" };
            let arguments = format!(
                "-u root -g root -P 0 --log stdout --vty_socket {directory} -z {directory}/zserv \
                 -f {directory}/{name}.conf -i {directory}/{name}.pid {own}"
            );
            router.spawn(&format!("/usr/lib/frr/{name}"), &arguments)?;
            eventually(TIMEOUT, name, || router.vty(name, "show version"))
                .with_context(|| router.log())?;
        }
        Ok(router)
    }

    /// BIRD 2.
    pub fn bird(host: &Host, config: &str) -> Result<Self> {
        let mut router = Self::prepare(host, "bird")?;
        let config = format!(
            "log stderr all; router id {}; protocol device {{ scan time 1; }}\n{config}",
            host.v4()
        );
        fs::write(router.directory.join("bird.conf"), config)?;
        router.spawn("/usr/sbin/bird", "-f -c bird.conf -s bird.ctl")?;
        eventually(TIMEOUT, "BIRD", || router.birdc("show status"))
            .with_context(|| router.log())?;
        Ok(router)
    }

    /// Starts GoBGP, which installs no kernel routes.
    pub fn gobgp(host: &Host, toml: &str) -> Result<Self> {
        let mut router = Self::prepare(host, "gobgp")?;
        fs::write(router.directory.join("gobgpd.toml"), toml)?;
        router.spawn(
            "/usr/bin/gobgpd",
            "-f gobgpd.toml --api-hosts 127.0.0.1:50051 --pprof-disable",
        )?;
        eventually(TIMEOUT, "GoBGP", || router.gobgp_says("neighbor"))
            .with_context(|| router.log())?;
        Ok(router)
    }

    /// Runs a command on an FRR daemon's VTY socket. Commands and replies are NUL-terminated.
    pub fn vty(&self, daemon: &str, line: &str) -> Result<String> {
        let mut socket = UnixStream::connect(self.directory.join(format!("{daemon}.vty")))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut answer = Vec::new();
        for line in ["enable", line] {
            socket.write_all(&[line.as_bytes(), &[0]].concat())?;
            answer.clear();
            while !matches!(answer[..], [.., 0, 0, 0, _]) {
                let mut piece = [0; 4096];
                let length = socket.read(&mut piece)?;
                ensure!(length > 0, "{daemon} has hung up");
                answer.extend_from_slice(&piece[..length]);
            }
        }
        Ok(String::from_utf8_lossy(&answer[..answer.len() - 4]).into_owned())
    }

    /// The paths to an address that FRR's bgpd knows.
    pub fn frr_paths(&self, address: IpAddr) -> Result<Vec<Value>> {
        let prefix = if address.is_ipv4() {
            format!("ipv4 unicast {address}/32")
        } else {
            format!("ipv6 unicast {address}/128")
        };
        let known: Value =
            serde_json::from_str(&self.vty("bgpd", &format!("show bgp {prefix} json"))?)?;
        Ok(known["paths"].as_array().cloned().unwrap_or_default())
    }

    pub fn birdc(&self, line: &str) -> Result<String> {
        self.ask("/usr/sbin/birdc", &format!("-s bird.ctl {line}"))
    }

    /// Runs the `gobgp` CLI.
    pub fn gobgp_says(&self, line: &str) -> Result<String> {
        self.ask("/usr/bin/gobgp", line)
    }

    /// The gateways of the kernel's route to exactly this address.
    pub fn gateways(&self, address: IpAddr) -> Result<BTreeSet<IpAddr>> {
        let family = if address.is_ipv4() { "-4" } else { "-6" };
        let text = self.host.run(&["ip", family, "-j", "route", "show", &address.to_string()])?;
        let routes: Vec<Value> = serde_json::from_str(&text)?;
        let hops = routes.iter().flat_map(|it| it["nexthops"].as_array().into_iter().flatten());
        let gateway =
            |hop: &Value| hop["gateway"].as_str().or(hop["via"]["host"].as_str())?.parse().ok();
        Ok(routes.iter().chain(hops).filter_map(gateway).collect())
    }

    /// Waits until the kernel's next hops for `address` are exactly these hosts.
    pub fn expect_paths<'a>(
        &self,
        address: IpAddr,
        hosts: impl IntoIterator<Item = &'a Host>,
    ) -> Result<()> {
        let expected: Vec<[IpAddr; 2]> =
            hosts.into_iter().map(|it| [it.address_like(address), link_local(it)]).collect();
        eventually(TIMEOUT, "the router's paths", || {
            let found = self.gateways(address)?;
            let has_all = expected.iter().all(|either| either.iter().any(|it| found.contains(it)));
            ensure!(
                has_all && found.len() == expected.len(),
                "{address} is routed via {found:?}, expected {expected:?}"
            );
            Ok(())
        })
    }

    pub fn log(&self) -> String {
        self.processes.iter().map(|process| process.output() + &process.log()).collect()
    }

    fn prepare(host: &Host, name: &str) -> Result<Self> {
        let directory = host.directory().join(name);
        fs::create_dir_all(&directory)?;
        host.sysctl(&[
            ("net.ipv4.fib_multipath_hash_policy", "1"),
            ("net.ipv6.fib_multipath_hash_policy", "1"),
        ])?;
        Ok(Self { host: host.clone(), directory, processes: Vec::new() })
    }

    fn command(&self, program: &str, arguments: &str) -> Result<Command> {
        unpacked(&self.host, VARIABLE, &self.directory, program, arguments)
    }

    fn spawn(&mut self, program: &str, arguments: &str) -> Result<()> {
        let name = program.rsplit('/').next().unwrap_or(program);
        self.processes.push(self.host.spawn(name, self.command(program, arguments)?)?);
        Ok(())
    }

    fn ask(&self, program: &str, arguments: &str) -> Result<String> {
        let output = self.command(program, arguments)?.output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{program} {arguments}: {text}");
        Ok(text)
    }
}

/// Runs a program from the packages that `variable` names, in `directory`.
pub(crate) fn unpacked(
    host: &Host,
    variable: &str,
    directory: &Path,
    program: &str,
    arguments: &str,
) -> Result<Command> {
    let root = std::env::var_os(variable)
        .with_context(|| format!("{variable} is not set; `cargo xtask test` does that"))?;
    if !directory.join("group").exists() {
        fs::write(directory.join("group"), "root:x:0:\nfrrvty:x:0:root\n")?;
    }
    let mut command = host.command("unshare");
    command.args(["--mount", "sh", "-c", UNPACKED, "sh"]).arg(directory).arg(root);
    command.arg(program).args(arguments.split_whitespace());
    Ok(command)
}

/// RFC 4291, appendix A.
fn link_local(host: &Host) -> IpAddr {
    let [a, b, c, d, e, f] = host.mac().0;
    [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
}
