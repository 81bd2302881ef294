//! Checks that every kernel's verifier accepts every program, with headroom.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{self, Kernel};
use lab::verifier::{Figures, first_process, look, look_elsewhere, programs};

/// Instructions walked; the kernels' limit is a million.
const MAX_INSTRUCTIONS: u32 = 650_000;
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
        over("instructions walked", *walked, MAX_INSTRUCTIONS);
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

/// Not a test: the first process of a virtual machine.
#[test]
#[ignore = "a process of other tests"]
fn inside() {
    if machine::is_here() {
        first_process();
    }
}
