//! A kernel without BTF, like that of Raspberry Pi OS.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{Guest, Kernel, Machine, fetched};
use lab::uname::{SYSTEMS, pretend};
use lab::{
    BACKEND_PORT, Balancer, Config, Connection, Lab, Server, Transport, VIPS, backends, eventually,
};

use super::host::TIMEOUT;

#[test]
#[ignore = "compiles a kernel"]
fn all_programs_load_whatever_the_kernel_calls_itself() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let node = lab.host("n1");
    let _server = Server::on_port(lab.host("n2"), BACKEND_PORT)?;
    let web = Balancer::new("web", Transport::Tcp, 80, backends([lab.host("n2")], BACKEND_PORT));
    let config =
        Config { remotes: Vec::new(), vips: vec![VIPS[0]], ..Config::of(&lab, node, &[web]) };

    let mut machine = Machine::without_program(&Kernel::named("6.12-amd64-no-btf")?, &[])?;
    machine.memory(2048);
    machine.program(&lab::program()?, Path::new("/bin/kube-vip"))?;
    machine.program(Path::new("/usr/bin/strace"), Path::new("/bin/strace"))?;
    machine.file("/config.yaml", config.to_string().as_bytes());
    let guest =
        Guest::boot(machine, &fetched("busybox-amd64")?.join("usr/bin/busybox"), &lab, node)?;
    guest.shell("test ! -e /sys/kernel/btf/vmlinux")?;

    for system in SYSTEMS {
        let pretend = pretend(system).join(" ");
        ensure!(guest.shell(&format!("{pretend} uname -v"))? == system.1);
        guest.shell(&format!("{pretend} kube-vip start -c /config.yaml >/agent.log 2>&1 &"))?;

        let result = eventually(TIMEOUT, "balancing by eBPF", || {
            guest.shell("sleep 3; grep 'socket load balancing enabled' /agent.log")?;
            Connection::open(lab.host("c1"), (VIPS[0], 80).into())?.who()
        });
        result.with_context(|| format!("{system:?}: {:?}", guest.shell("tail /agent.log")))?;
        guest.shell("kill $(pidof kube-vip); while pidof kube-vip; do sleep 1; done")?;
    }
    Ok(())
}
