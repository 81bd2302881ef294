//! What `demo` and `bench` share: both build the agent and become a program of the tests crate.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, child, paths, privilege};

/// Builds the kernel programs, the agent and the program `name`, which needs `needs` besides. Then becomes that
/// program, which gets signals and returns exit codes itself.
pub(crate) fn become_program(
    (name, profile): (&str, Profile),
    needs: &[Need],
    toolchain: ToolchainArgs,
    arguments: &[String],
    variables: &[(&str, PathBuf)],
) -> Result<()> {
    let needs = [&[Need::Lab], needs].concat();
    setup::ensure(&needs, toolchain)?;
    // What comes with the source is the agent's alone.
    if needs.contains(&Need::Linker) {
        build_ebpf::ensure(toolchain)?;
    } else {
        build_ebpf::ensure_agents(toolchain)?;
    }
    let objects = paths::bpf_objects();
    let why = "it makes the lab and runs the agents in it";
    // With one selection the two share their dependencies. A measured agent has to be the one that users get.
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
        &format!("running the {name} (all before it is done)"),
        &format!("Run:\n{}", privilege::with_sudo(by_hand.trim_end())),
    )?;
    let mut command = child::foreign(&program);
    command
        .args(arguments)
        .current_dir(paths::root())
        .env("KUBE_VIP_BIN", &agent)
        .env("KUBE_VIP_BPF_DIR", &objects)
        .envs(variables.iter().map(|(name, value)| (name, value)));
    Err(command.exec()).with_context(|| format!("cannot start {}", program.display()))
}
