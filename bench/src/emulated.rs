//! The benchmark in a virtual machine whose clock counts instructions.

use std::env;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{self, Kernel, Machine, PROGRAM};

use crate::kernel::object_bytes;
use crate::{profile, streams};

/// Environment variable that selects the task of the guest's init process.
const ROLE: &str = "BENCH_ROLE";
const SECTION: &str = "section";

/// The sections that need no second processor.
const SECTIONS: [&str; 5] = ["alternatives", "packets", "live", "swaps", "streams"];

const AGENT: &str = "/kube-vip";

const MODULES: [&str; 11] = [
    "ip_vs_rr",
    "crc32c_generic",
    "veth",
    "bridge",
    "nf_tables",
    "nft_chain_nat",
    "nft_nat",
    "nft_hash",
    "nft_numgen",
    "virtio_pci",
    "virtio_net",
];
const TOOLS: [&str; 13] = [
    "sh", "ipvsadm", "haproxy", "ip", "bridge", "nft", "ethtool", "sleep", "sysctl", "cat", "find",
    "rm", "rmdir",
];

/// Marks the report's lines on the console, which also has progress and the kernel's messages.
const REPORT: &str = "report ";
const DONE: &str = "the guest is done";

/// Timeout for a hung VM.
const TIMEOUT: Duration = Duration::from_mins(60);

/// Runs a section on that kernel, and prints its report.
pub(crate) fn section(kernel: &str, section: &str, options: &[String]) -> Result<()> {
    ensure!(SECTIONS.contains(&section), "{section} runs on this machine only; leave --kernel out");
    let mut machine = machine(kernel, &MODULES, SECTION)?;
    machine.tools(&TOOLS)?;
    if ["streams", "alternatives"].contains(&section) {
        machine.program(&lab::program()?, Path::new(AGENT))?;
        machine.variable("KUBE_VIP_BIN", AGENT);
    }
    if section == "streams" {
        machine.cards(streams::topology()?.macs().into_iter().map(|mac| (mac, "mrg_rxbuf=on")));
    }
    // One nanosecond for each instruction; idle time is skipped.
    machine.hardware(&["-icount", "shift=0,sleep=off"]);
    run(machine, &[&[section.to_owned()], options].concat(), |line| {
        line.strip_prefix(REPORT).inspect(|line| println!("{line}")).map(|_| Ok(()))
    })
}

/// A machine with this program and the measured object.
pub(crate) fn machine(kernel: &str, modules: &[&str], role: &str) -> Result<Machine> {
    let mut machine = Machine::new(&Kernel::named(kernel)?, modules, &env::current_exe()?)?;
    machine.file("/bench.o", &object_bytes()?);
    machine.variable("KUBE_VIP_BPF_DIR", "/");
    machine.variable(ROLE, role);
    machine.memory(3072);
    Ok(machine)
}

/// Runs a VM until it exits. Lines for which `handle` returns `None` go to standard error.
pub(crate) fn run(
    machine: Machine,
    arguments: &[String],
    mut handle: impl FnMut(&str) -> Option<Result<()>> + Send,
) -> Result<()> {
    let mut is_done = false;
    machine.watch(arguments, TIMEOUT, |line| {
        if line == DONE {
            is_done = true;
            return Ok(());
        }
        handle(line).unwrap_or_else(|| {
            eprintln!("{line}");
            Ok(())
        })
    })?;
    ensure!(is_done, "the virtual machine ended early, see above");
    Ok(())
}

/// The init process of the benchmark's VMs.
pub(crate) fn first_process() -> ! {
    let Ok(role) = env::var(ROLE) else { lab::verifier::first_process() };
    let arguments: Vec<String> = env::args().skip(1).collect();
    let done = machine::first_process().and_then(|()| match role.as_str() {
        SECTION => report(&arguments),
        _ => profile::guest::run(&arguments),
    });
    match done {
        Ok(()) => println!("{DONE}"),
        Err(error) => println!("error: {error:#}"),
    }
    machine::end()
}

fn report(arguments: &[String]) -> Result<()> {
    let file = Path::new("/tmp/report");
    let mut command = Command::new(PROGRAM);
    command.args(arguments).env("PATH", "/bin").stdin(Stdio::null());
    let is_whole = machine::run_to_end(command.stdout(File::create(file)?))?;
    let report = fs::read_to_string(file).context("the report")?;
    report.lines().for_each(|line| println!("{REPORT}{line}"));
    ensure!(is_whole, "the benchmark failed");
    Ok(())
}
