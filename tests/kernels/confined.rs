//! Runs the agent under AppArmor (Debian, Ubuntu) and SELinux (Fedora), with the relevant parts of the usual
//! container policies.

use std::env;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{self, Kernel, Machine, PROGRAM};
use lab::{
    Agent, BACKEND_PORT, Balancer, Config, Connection, Lab, Launch, Server, Transport, VIPS,
    backends, eventually,
};
use nix::mount::{MsFlags, mount};

use super::host::{AGENT, MODULES, TIMEOUT, TOOLS, VM_TIMEOUT, wait};

const DONE: &str = "all confinement checks passed";

/// The policy's path in the VM.
const POLICY: &str = "/policy";

/// Containers may not write below `/sys` and `/proc/sys`, nor mount anything.
const APPARMOR: &str = "\
profile containers flags=(attach_disconnected,mediate_deleted) {
  network,
  capability,
  file,
  umount,
  signal,
  ptrace,
  unix,
  deny mount,
  deny /proc/sys/** w,
  deny /sys/fs/bpf/** wkl,
}
";

/// Denies BPF to all containers except `spc_t`. Undeclared classes are allowed.
const SELINUX: &str = "\
class process
class bpf
sid kernel
sid security
sid unlabeled
class process { transition dyntransition }
class bpf { map_create map_read map_write prog_load prog_run }
type host_t;
type container_t;
type spc_t;
role r;
role r types { host_t container_t spc_t };
allow host_t { host_t container_t spc_t }:process { transition dyntransition };
allow { host_t spc_t } { host_t spc_t }:bpf { map_create map_read map_write prog_load prog_run };
user u roles { r };
sid kernel u:r:host_t
sid security u:r:host_t
sid unlabeled u:r:host_t
genfscon proc / u:r:host_t
";

/// Starts a program under another label (`man 3 setexeccon`, `aa_change_onexec`).
const LABELLED: &str = "printf %s \"$1\" >/proc/self/attr/exec; shift; exec \"$@\"";

/// Runs the test in a VM with this LSM and policy.
fn run_with_lsm(module: &str, policy: &[u8]) -> Result<()> {
    let mut machine = Machine::new(&Kernel::named("6.12")?, &MODULES, &env::current_exe()?)?;
    machine.tools(&TOOLS)?;
    machine.tools(&["apparmor_parser"])?;
    machine.program(&lab::program()?, Path::new(AGENT))?;
    machine.file(POLICY, policy);
    machine.variable("lsm", module);
    machine.memory(2048);
    let test = format!("kernels::confined::first_process_{module}");
    let arguments = ["--ignored", "--exact", &test, "--nocapture"];
    let output = machine.run(&arguments, VM_TIMEOUT)?;
    ensure!(output.lines().any(|line| line == DONE), "the test in the VM failed, see above");
    Ok(())
}

#[test]
fn under_apparmor_an_agent_runs_without_bpf_pins() -> Result<()> {
    run_with_lsm("apparmor", APPARMOR.as_bytes())
}

#[test]
fn under_selinux_container_t_uses_nftables_and_spc_t_uses_ebpf() -> Result<()> {
    let directory = env::temp_dir().join(format!("selinux-{}", std::process::id()));
    fs::create_dir_all(&directory)?;
    let [source, policy] = ["source", "policy"].map(|name| directory.join(name));
    fs::write(&source, SELINUX)?;
    let mut compile = Command::new("checkpolicy");
    let made = compile.args(["-U", "allow", "-c", "33", "-o"]).arg(&policy).arg(&source).status();
    ensure!(made.context("running checkpolicy")?.success(), "invalid policy");
    let policy = fs::read(&policy)?;
    fs::remove_dir_all(&directory)?;
    run_with_lsm("selinux", &policy)
}

/// Not a test: the first process of a virtual machine.
#[test]
#[ignore = "a process of other tests"]
fn first_process_apparmor() {
    begin("inside_apparmor", || {
        mount_at("securityfs", "/sys/kernel/security")?;
        let load = ["--replace", "--skip-cache", POLICY];
        ensure!(Command::new("/bin/apparmor_parser").args(load).status()?.success());
        Ok(())
    });
}

/// Not a test: the first process of a virtual machine.
#[test]
#[ignore = "a process of other tests"]
fn first_process_selinux() {
    begin("inside_selinux", || {
        mount_at("selinuxfs", "/sys/fs/selinux")?;
        fs::write("/sys/fs/selinux/load", fs::read(POLICY)?).context("loading the policy")?;
        fs::write("/sys/fs/selinux/enforce", "1").context("enforcing it")
    });
}

fn mount_at(kind: &str, place: &str) -> Result<()> {
    let nothing = None::<&str>;
    mount(Some(kind), place, Some(kind), MsFlags::empty(), nothing)
        .with_context(|| format!("mounting {place}"))
}

fn begin(test: &str, load_policy: impl FnOnce() -> Result<()>) {
    if !machine::is_here() {
        return;
    }
    let run = || {
        machine::first_process()?;
        load_policy()?;
        let mut command = Command::new(PROGRAM);
        let test = format!("kernels::confined::{test}");
        command.args(["--ignored", "--exact", &test, "--nocapture"]);
        command.env("PATH", "/bin").env("KUBE_VIP_BIN", AGENT);
        machine::run_to_end(&mut command)
    };
    println!("\n{:?}", run());
    machine::end()
}

/// Not a test: the part that runs in the VM.
#[test]
#[ignore = "a process of other tests"]
fn inside_apparmor() -> Result<()> {
    inside(|lab| {
        let log = agent_as(lab, "exec containers", "programs")?;
        ensure!(log.contains("failed to create the pin directory"), "missing warning:\n{log}");
        // The next agent must not treat its predecessor's leftovers as foreign.
        agent_as(lab, "exec containers", "programs").map(drop)
    })
}

/// Not a test: the part that runs in the VM.
#[test]
#[ignore = "a process of other tests"]
fn inside_selinux() -> Result<()> {
    inside(|lab| {
        let log = agent_as(lab, "u:r:container_t", "nftables")?;
        ensure!(log.contains("denied by an SELinux or seccomp profile"), "{log}");
        agent_as(lab, "u:r:spc_t", "programs").map(drop)
    })
}

fn inside(test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    if !machine::is_here() {
        return Ok(());
    }
    println!();
    let lab = Lab::bridge(1, 1)?;
    test(&lab)?;
    println!("{DONE}");
    // Powering off makes cleanup unnecessary.
    machine::end()
}

/// Runs an agent under `label`, checks that it serves with the expected data plane, and returns its log.
fn agent_as(lab: &Lab, label: &str, way: &str) -> Result<String> {
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let _server = Server::on_port(node, BACKEND_PORT)?;
    let web = Balancer::new("web", Transport::Tcp, 80, backends([node], BACKEND_PORT));
    let config = Config::of(lab, node, &[web]);
    let launch = Launch::default().through(&["sh", "-ec", LABELLED, "sh", label]);
    let mut agent = Agent::start_as(node, &config.to_string(), &launch)?;
    let done = (|| {
        let status = wait(&mut agent, "ready", |status| {
            status["ready"] == true && status["vips"][0]["held"] == true
        })?;
        let kind = &status["data_plane"]["kind"];
        ensure!(kind == way, "{label}: {kind} instead of {way}: {:#}", status["data_plane"]);
        for vip in VIPS {
            eventually(TIMEOUT, "an answer", || Connection::open(client, (vip, 80).into())?.who())?;
        }
        ensure!(
            agent.process().terminate(TIMEOUT)?.success(),
            "{label}: the agent exited with an error"
        );
        Ok(())
    })();
    done.with_context(|| agent.log())?;
    Ok(agent.log())
}
