//! The profiler's guest side: prints requests on the console and waits for the debugger to set a flag in memory.

use std::fs;
use std::hint::spin_loop;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};

use crate::kernel::Kernel;
use crate::ways;

/// Begins `FLAG symbols ADDRESS LENGTH` and `FLAG trace PROGRAM TITLE`; numbers are decimal.
pub(super) const REQUEST: &str = "debugger ";

/// Runs the packet paths whose titles contain `words`, joined by spaces.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let mut kernel = Kernel::load()?;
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
