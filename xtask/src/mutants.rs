//! `cargo xtask mutants`: mutation testing of the differential test.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::mutation::{self, Mutation};
use crate::progress::Step;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{build, build_ebpf, privilege};

/// Directory of the mutation patches.
pub(crate) const MUTATIONS: &str = "tests/model/mutations";

/// Check that the differential test detects deliberate bugs in the eBPF programs
///
/// Each file in tests/model/mutations/ replaces some source lines. Every mutation is applied to a copy of the source,
/// compiled and compared with the reference model. The unmodified programs are checked first.
///
/// The exit code is 0 only if every mutation was found. Loading programs needs root. Each mutation
/// takes about a minute.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask mutants
  cargo xtask mutants checksum               those with `checksum` in their name
  cargo xtask mutants --packets 5000000")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Maximum number of packets per mutation
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    packets: u64,
    /// Run only mutations whose name contains one of these strings
    names: Vec<String>,
}

/// The result of the differential test for one object.
enum Found {
    /// A difference was found after this many packets.
    After(u64),
    /// No difference was found.
    Nothing,
    /// The comparison did not run, because of a compile or verifier error. Holds the output.
    Inconclusive(String),
}

pub(crate) fn run(args: &Args) -> Result<bool> {
    privilege::require_lab(
        "comparing the eBPF programs with the model",
        &format!("Run it with root:\n{}", privilege::with_sudo("cargo xtask mutants")),
    )?;
    let tools = setup::ensure(&[Need::Toolchain, Need::Linker], args.toolchain)?;
    let objects = build_ebpf::ensure(args.toolchain)?;
    let all = mutation::all(MUTATIONS)?;
    let named = |mutation: &&Mutation| {
        args.names.is_empty() || args.names.iter().any(|name| mutation.name.contains(name))
    };
    let chosen: Vec<&Mutation> = all.iter().filter(named).collect();
    ensure!(!chosen.is_empty(), "no mutation matches {:?}", args.names);
    let step = Step::start("comparing", "the unmodified programs must match the model");
    match compare(&objects.dir, args.packets.min(100_000))? {
        Found::Nothing => step.done("no difference"),
        Found::After(packets) => {
            bail!("the unmodified programs differ from the model after {packets} packets")
        }
        Found::Inconclusive(output) => bail!("the test ended without a comparison:\n{output}"),
    }

    let (mut missed, mut inconclusive) = (0, Vec::new());
    let mut table = Vec::new();
    for mutation in chosen {
        let step = Step::start(&mutation.name, &mutation.what);
        let object = mutation.compile(&tools)?;
        let result = match compare(&object, args.packets)? {
            Found::After(packets) => format!("found after {packets} packets"),
            Found::Nothing => {
                missed += 1;
                format!("NOT FOUND in {} packets", args.packets)
            }
            Found::Inconclusive(output) => {
                inconclusive.push(format!("{}: {output}", mutation.name));
                "INCONCLUSIVE: no comparison".to_owned()
            }
        };
        step.done(&result);
        table.push(format!("{:<24} {result:<32} {}", mutation.name, mutation.what));
    }
    table.iter().for_each(|line| println!("{line}"));
    inconclusive.iter().for_each(|output| println!("{output}"));
    let inconclusive = inconclusive.len();
    let found = table.len() - missed - inconclusive;
    println!("{found} found, {missed} not found, {inconclusive} inconclusive");
    Ok(missed + inconclusive == 0)
}

fn compare(objects: &Path, packets: u64) -> Result<Found> {
    let mut cargo: Command = build::cargo("test");
    cargo
        .args(["--package", "kube-vip-model", "--test", "differential", "programs_match_the_model"])
        .env("KUBE_VIP_BPF_DIR", objects)
        .env("KUBE_VIP_MODEL_PACKETS", packets.to_string())
        .env("KUBE_VIP_MODEL_SHRINK", "0");
    let output = cargo.output().context("failed to start cargo test")?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    if output.status.success() {
        return Ok(Found::Nothing);
    }
    let after = text.split("model and programs differ in sequence ").nth(1);
    let after = after.and_then(|text| text.split(", after ").nth(1)?.split(' ').next());
    match after.and_then(|number| number.parse().ok()) {
        Some(packets) => Ok(Found::After(packets)),
        None => Ok(Found::Inconclusive(text.into_owned())),
    }
}
