//! Collects verifier statistics for each program, on the running kernel and other supported ones.

use std::env;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use aya::programs::{Program, ProgramError};
use aya::{EbpfLoader, VerifierLogLevel};
use lab::machine::Kernel;
use lab::verifier::{MAX_INSTRUCTIONS, MAX_STACK, look, look_elsewhere, release};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::kernel::{Hook, Variant, object_bytes, object_named, program};
use crate::report::{self, Row};

/// Name prefix of the programs that wrap a single global function.
const ALONE: &str = "only_";

/// The verifier's figures for one program.
#[derive(Clone, Debug)]
pub(crate) struct Figures {
    pub(crate) program: String,
    /// It is a global function, which the verifier proves safe once, for any arguments.
    pub(crate) is_function: bool,
    /// Instructions walked to prove it safe; a million is the limit.
    pub(crate) walked: u32,
    /// The program's own stack usage, in bytes.
    pub(crate) stack: u32,
    /// The largest stack usage among its functions. A whole call chain may use 512 bytes.
    pub(crate) deepest: u32,
}

/// Each function of the programs, then each program as the agent loads it on each kernel.
pub(crate) fn rows() -> Result<Vec<Row>> {
    let mut rows = report::verifier(&figures()?);
    let object = object_named("kube-vip-ebpf.o")?;
    let mut all = Vec::new();
    look(&object, &mut |figures| all.push(figures))?;
    rows.extend(programs(&release()?, &all));
    // xtask sets this after fetching the kernels; without it, only the running kernel is measured.
    let Some(kernels) = env::var_os("KUBE_VIP_KERNELS") else { return Ok(rows) };
    let mut kernels: Vec<_> = fs::read_dir(Path::new(&kernels))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.join("boot").is_dir())
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        // `6.12-arm64` cannot run this program.
        .filter(|name| !name.contains('-'))
        .collect();
    // 5.10 before 6.1, 6.1 before 6.12.
    kernels.sort_by_key(|name| {
        name.split('.').map(|part| part.parse().unwrap_or(0)).collect::<Vec<u32>>()
    });
    for name in kernels {
        eprintln!("    Linux {name} in a virtual machine …");
        let all = look_elsewhere(&Kernel::named(&name)?, &object, &[] as &[&str])?;
        rows.extend(programs(&name, &all));
    }
    Ok(rows)
}

/// One kernel's statistics for the dual-stack programs.
fn programs(kernel: &str, all: &[lab::verifier::Figures]) -> Vec<Row> {
    let number = kernel.split(['-', '+']).next().unwrap_or(kernel);
    let whole = all.iter().filter(|figures| figures.variant.contains("IPv6"));
    let rows = whole.flat_map(|figures| {
        let name = format!("Linux {number}, {}", figures.program);
        // A rejected program misses its target.
        let walked = figures.refused.as_ref().map_or(f64::from(figures.walked), |_| f64::INFINITY);
        [
            Row::single(format!("{name}: instructions"), "", walked)
                .at_most(MAX_INSTRUCTIONS.into()),
            Row::single(format!("{name}: stack"), "B", figures.stack.into())
                .at_most(MAX_STACK.into()),
        ]
    });
    rows.collect()
}

/// The figures of what the agent loads, and of each global function in it.
fn figures() -> Result<Vec<Figures>> {
    let bytes = object_bytes()?;
    let mut loader = EbpfLoader::new();
    let mut programs = loader.verifier_log_level(VerifierLogLevel::STATS).load(&bytes)?;
    let mut functions: Vec<String> = programs
        .programs()
        .map(|(name, _)| name.to_owned())
        .filter(|n| n.starts_with(ALONE))
        .collect();
    functions.sort();
    let whole = [Hook::Xdp, Hook::Egress].map(|hook| program(hook, Variant::Plain).to_owned());
    let all = whole.into_iter().chain(functions);
    all.map(|name| {
        let log = log_of(programs.program_mut(&name).context("no such program")?)?;
        parse(&name, &log).with_context(|| format!("no figures of {name} in the log:\n{log}"))
    })
    .collect()
}

/// Returns the verifier log. aya exposes it only on error, so the load is made to fail at its last step, allocating
/// the file descriptor.
fn log_of(program: &mut Program) -> Result<String> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, 0, hard)?;
    let result = match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        _ => Ok(()),
    };
    setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?;
    match result {
        Err(ProgramError::LoadError { verifier_log, .. }) => Ok(verifier_log.to_string()),
        Err(error) => Err(error.into()),
        Ok(()) => bail!("it was loaded without a descriptor"),
    }
}

fn parse(name: &str, log: &str) -> Option<Figures> {
    let (walked, depths) = (lab::verifier::walked(log)?, lab::verifier::depths(log)?);
    let (&stack, others) = depths.split_first()?;
    let deepest = others.iter().copied().max().unwrap_or(0);
    let function = name.strip_prefix(ALONE);
    let (program, is_function) = (function.unwrap_or(name).to_owned(), function.is_some());
    Some(Figures { program, is_function, walked, stack, deepest })
}
