//! Checks that every kernel's verifier accepts every program, with headroom.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, ensure};
use aya::util::KernelVersion;
use lab::machine::{self, Kernel};
use lab::verifier::{
    Figures, IPV4_ONLY, first_process, look, look_elsewhere, programs, reachable_without_ipv6,
};

/// Instructions walked; the kernels' limit is a million.
const MAX_INSTRUCTIONS: u32 = 650_000;
const MAX_IPV4_INSTRUCTIONS: u32 = 420_000;
/// Bytes of stack; the kernels' limit is 512.
const MAX_STACK: u32 = 480;
/// Bytes of stack before a tail call; the kernels' limit is 256.
const MAX_TAIL_CALL_STACK: u32 = 224;

pub(super) fn object() -> Result<Vec<u8>> {
    let directory = std::env::var_os("KUBE_VIP_BPF_DIR").map(PathBuf::from);
    let directory = directory
        .unwrap_or_else(|| PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/bpf")));
    let path = directory.join("kube-vip-ebpf.o");
    std::fs::read(&path).with_context(|| format!("{} (cargo xtask build-ebpf)", path.display()))
}

/// Checks that all programs were accepted and are within budget.
fn expect_room(object: &[u8], all: &[Figures]) -> Result<()> {
    let mut report = String::new();
    writeln!(
        report,
        "{:17} {:9} {:>7} {:>5} {:>5}  the deepest calls",
        "program", "", "walked", "stack", "tail"
    )?;
    let mut wrong = Vec::new();
    for figures in all {
        let Figures { program, variant, walked, stack, before_tail_call: tail, chain, refused } =
            figures;
        writeln!(report, "{program:17} {variant:9} {walked:7} {stack:5} {tail:5}  {chain}")?;
        let mut over = |what: &str, is: u32, most: u32| {
            if is > most {
                wrong.push(format!("{program}, {variant}: {is} {what}, {most} at most"));
            }
        };
        let budget = if variant == IPV4_ONLY { MAX_IPV4_INSTRUCTIONS } else { MAX_INSTRUCTIONS };
        over("instructions walked", *walked, budget);
        over("bytes of stack", *stack, MAX_STACK);
        over("bytes of stack before a tail call", *tail, MAX_TAIL_CALL_STACK);
        wrong.extend(refused.iter().map(|why| format!("{program}, {variant}: refused: {why}")));
    }
    println!("{report}");
    for variant in all.iter().map(|figures| &figures.variant).collect::<BTreeSet<_>>() {
        let seen = all.iter().filter(|figures| figures.variant == *variant);
        let seen: BTreeSet<String> = seen.map(|figures| figures.program.clone()).collect();
        ensure!(seen == programs(object)?, "{variant}: only {seen:?} were seen");
    }
    let is_read = all.iter().any(|figures| figures.walked > 0 && figures.stack > 0);
    ensure!(is_read, "the verifier's statistics were not understood:\n{report}");
    ensure!(wrong.is_empty(), "{}\n{report}", wrong.join("\n"));
    Ok(())
}

fn expect_room_on(kernel: &str) -> Result<()> {
    let object = object()?;
    let inside = ["--ignored", "--exact", "kernels::verifier::inside", "--nocapture"];
    expect_room(&object, &look_elsewhere(&Kernel::named(kernel)?, &object, &inside)?)
}

#[test]
fn linux_5_10_verifies_every_program_with_headroom() -> Result<()> {
    expect_room_on("5.10")
}

#[test]
fn linux_6_1_verifies_every_program_with_headroom() -> Result<()> {
    expect_room_on("6.1")
}

#[test]
fn linux_6_12_verifies_every_program_with_headroom() -> Result<()> {
    expect_room_on("6.12")
}

#[test]
fn linux_6_18_verifies_every_program_with_headroom() -> Result<()> {
    expect_room_on("6.18")
}

#[test]
fn the_host_kernel_verifies_every_program_with_headroom() -> Result<()> {
    let (object, mut all) = (object()?, Vec::new());
    look(&object, &mut |figures| all.push(figures))?;
    expect_room(&object, &all)
}

/// An agent without IPv6 links these calls to the IPv4 stages, which must never get an IPv6 packet.
#[test]
fn no_ipv6_stage_is_reachable_without_ipv6() -> Result<()> {
    if KernelVersion::current().map_err(|error| anyhow!("{error}"))? < KernelVersion::new(6, 8, 0) {
        println!("not checked: this kernel keeps unreachable functions; use Linux 6.8 or later");
        return Ok(());
    }

    let reachable = reachable_without_ipv6(&object()?)?;
    ensure!(reachable.contains("tc_nat4"), "the IPv4 stages were not seen in {reachable:?}");

    let ipv6_stages: Vec<_> = reachable.iter().filter(|name| name.ends_with('6')).collect();
    ensure!(ipv6_stages.is_empty(), "test `has_v6()` before calling {ipv6_stages:?}");
    Ok(())
}

/// Not a test: the first process of a virtual machine.
#[test]
#[ignore = "a process of other tests"]
fn inside() {
    if machine::is_here() {
        first_process();
    }
}
