//! Collects verifier statistics on other kernels, by running the current binary as init in a VM.

use std::env;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Figures, look};
use crate::machine::{self, Kernel, Machine};

/// The path of the eBPF object in the guest.
const OBJECT: &str = "/programs.o";
/// The prefix that separates result lines from kernel messages on the console.
const MARK: &str = "figures of ";
/// Only guards against hangs. A run takes 30 s on an idle core, but the VM has the lowest priority.
const TIMEOUT: Duration = Duration::from_mins(40);

/// Verifies each program on `kernel`. `arguments` must make the current binary call [`first_process`].
pub fn look_elsewhere(
    kernel: &Kernel,
    object: &[u8],
    arguments: &[impl AsRef<str>],
) -> Result<Vec<Figures>> {
    let program = env::current_exe().context("failed to locate the current executable")?;
    let mut machine = Machine::new(kernel, &[], &program)?;
    machine.file(OBJECT, object);
    let output = machine.run(arguments, TIMEOUT)?;
    let figures = output.lines().filter_map(|line| line.strip_prefix(MARK)).map(str::parse);
    let figures: Vec<Figures> = figures.collect::<Result<_>>()?;
    ensure!(output.contains(DONE), "Linux {} ended before all were seen, see above", kernel.name);
    Ok(figures)
}

/// Printed after the last program.
const DONE: &str = "all figures were given";

/// The entry point in the guest.
pub fn first_process() -> ! {
    // Terminate the test runner's partial line.
    println!();
    let looked = machine::first_process().and_then(|()| {
        let object = fs::read(OBJECT).context(OBJECT)?;
        look(&object, &mut |figures| println!("{MARK}{figures}"))
    });
    match looked {
        Ok(()) => println!("{DONE}"),
        Err(error) => println!("error: {error:#}"),
    }
    machine::end()
}
