//! `cargo xtask`: build, test and release automation.

mod background;
mod bench;
mod btf;
mod build;
mod build_ebpf;
mod checkers;
mod child;
mod clusters;
mod compare;
mod conda;
mod demo;
mod fingerprint;
mod go;
mod idle;
mod image;
mod kernels;
mod kubernetes;
mod launch;
mod linker;
mod links;
mod lint;
mod lint_tables;
mod lists;
mod lookups;
mod mutants;
mod mutation;
mod package;
mod packages;
mod paths;
mod privilege;
mod programs;
mod progress;
mod publish;
mod relay;
mod retry;
mod runner;
mod saved;
mod schedule;
mod seed;
mod setup;
mod stack;
mod static_agent;
mod store;
mod strip;
mod test;
mod test_targets;
mod toolchain;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Build, test, benchmark and package kube-vip
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Setup(setup::Args),
    BuildEbpf(build_ebpf::Args),
    Build(build::Args),
    Image(image::Args),
    Package(package::Args),
    Publish(publish::Args),
    Demo(demo::Args),
    Test(test::Args),
    Mutants(mutants::Args),
    #[command(visible_alias = "chaos")]
    Compare(compare::Args),
    Bench(bench::Args),
    Lint(lint::Args),
    #[command(hide = true)]
    NoteTestProgram(programs::NoteArgs),
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Setup(args) => setup::run(&args).map(|()| true),
        Command::BuildEbpf(args) => build_ebpf::run(&args).map(|_| true),
        Command::Build(args) => build::run(&args).map(|()| true),
        Command::Image(args) => image::run(&args).map(|()| true),
        Command::Package(args) => package::run(&args).map(|()| true),
        Command::Publish(args) => publish::run(&args).map(|()| true),
        Command::Demo(args) => demo::run(args).map(|()| true),
        Command::Test(args) => test::run(&args.restore_separator(std::env::args_os())),
        Command::Mutants(args) => mutants::run(&args),
        Command::Compare(args) => compare::run(&args),
        Command::Bench(args) => bench::run(args).map(|()| true),
        Command::Lint(args) => lint::run(&args).map(|()| true),
        Command::NoteTestProgram(args) => programs::note(args),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
