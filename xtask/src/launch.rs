//! Builds the agent and executes the `demo` or `bench` binary.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, child, paths, privilege};

/// Installs `needs`, builds the agent and the binary `name`, then replaces this process with it, so that signals and
/// the exit code need no relaying.
pub(crate) fn build_and_exec(
    (name, profile): (&str, Profile),
    needs: &[Need],
    toolchain: ToolchainArgs,
    arguments: &[String],
    variables: &[(&str, PathBuf)],
) -> Result<()> {
    let needs = [&[Need::Lab], needs].concat();
    setup::ensure(&needs, toolchain)?;
    // Only the agent's object is checked in; the benchmark's must be compiled.
    if needs.contains(&Need::Linker) {
        build_ebpf::ensure(toolchain)?;
    } else {
        build_ebpf::ensure_agent_object(toolchain)?;
    }
    let objects = paths::bpf_objects();
    let why = "creates the lab and runs the agents";
    // A common selection shares compiled dependencies, but a benchmarked agent must have exactly the release
    // features.
    let both = ["--package", "kube-vip", "--package", name];
    let (of_agent, of_program) =
        if profile == Profile::Release { both.split_at(2) } else { (&both[..], &both[..]) };
    let agent = build::agent(profile, of_agent)?;
    let program = build::program(name, profile, of_program, why)?;

    let by_hand = format!(
        "KUBE_VIP_BIN={} KUBE_VIP_BPF_DIR={} {} {}",
        agent.display(),
        objects.display(),
        program.display(),
        arguments.join(" ")
    );
    privilege::require_lab(
        &format!("running the {name} (the build is complete)"),
        &format!("Run:\n{}", privilege::with_sudo(by_hand.trim_end())),
    )?;
    let mut command = child::foreign(&program);
    command
        .args(arguments)
        .current_dir(paths::root())
        .env("KUBE_VIP_BIN", &agent)
        .env("KUBE_VIP_BPF_DIR", &objects)
        .envs(variables.iter().map(|(name, value)| (name, value)));
    Err(command.exec()).with_context(|| format!("failed to start {}", program.display()))
}
