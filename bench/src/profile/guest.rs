//! The profiler's guest side: prints requests on the console and waits for the debugger to set a flag in memory.

use std::fs;
use std::hint::spin_loop;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::kernel::Kernel;
use crate::setup::HOST;
use crate::ways;

/// Begins `FLAG symbols ADDRESS LENGTH` and `FLAG trace PROGRAM TITLE`; numbers are decimal.
pub(super) const REQUEST: &str = "debugger ";

/// Runs the packet paths whose titles contain `words`, joined by spaces.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let mut kernel = Kernel::load()?;
    kernel.object.tc()?;
    // Test runs arrive on the loopback, and TC must take their frames for this host's.
    let mut ip = Command::new("/bin/ip");
    ensure!(
        ip.args(["link", "set", "lo", "address", &HOST.to_string()]).status()?.success(),
        "{ip:?} failed"
    );
    let symbols = fs::read("/proc/kallsyms").context("/proc/kallsyms")?;
    ask(&format!("symbols {} {}", symbols.as_ptr().expose_provenance(), symbols.len()));
    ways::run_each_once(&mut kernel, &words.join(" "), |title, program| {
        ask(&format!("trace {program} {title}"));
    })
}

fn ask(request: &str) {
    let is_answered = AtomicBool::new(false);
    println!("{REQUEST}{} {request}", is_answered.as_ptr().expose_provenance());
    // The debugger sees the memory of the running process only.
    while !is_answered.load(Ordering::Acquire) {
        spin_loop();
    }
}
