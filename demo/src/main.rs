//! `cargo xtask demo`: shows load balancing and failover in network namespaces on one machine.

mod kubernetes;
mod loss;
mod paint;
mod story;

use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use lab::Server;

/// Demonstrate load balancing and failover of a VIP on three hosts and an agentless backend
///
/// The hosts are network namespaces on this machine and are removed on exit. All figures are measured live.
#[derive(Parser)]
#[command(bin_name = "cargo xtask demo")]
struct Arguments {
    /// Leave the hosts running and print how to enter them
    #[arg(long)]
    keep: bool,
    /// Show a Service of a Kubernetes cluster instead, with a real API server
    #[arg(long, conflicts_with = "keep")]
    kubernetes: bool,
    /// Number of connections per VIP
    #[arg(long, value_name = "N", default_value_t = 3000, value_parser = clap::value_parser!(u16).range(1..=20000))]
    connections: u16,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// A backend, started by the demo inside one of its hosts
    #[command(hide = true)]
    Serve {
        /// Host name
        name: String,
        /// Listen addresses
        addresses: Vec<SocketAddr>,
    },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.role {
        Some(Role::Serve { name, addresses }) => serve(name, addresses),
        None => {
            end_on_interrupt();
            let connections = arguments.connections.into();
            if arguments.kubernetes {
                kubernetes::run(connections)
            } else {
                story::run(connections, arguments.keep)
            }
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\ndemo: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn serve(name: &str, addresses: &[SocketAddr]) -> Result<()> {
    let _server = Server::here(name, addresses)?;
    println!("{}", story::LISTENING);
    loop {
        std::thread::park();
    }
}

/// Prints a notice on Ctrl-C. The lab cleans itself up when this process exits.
fn end_on_interrupt() {
    std::thread::spawn(|| -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(tokio::signal::ctrl_c()).context("waiting for Ctrl-C")?;
        eprintln!("\ndemo: interrupted; removing the hosts");
        std::process::exit(130);
    });
}
