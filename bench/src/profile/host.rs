//! The profiler's host side: single-steps the guest with a debugger.

use std::path::Path;
use std::{env, fs, process};

use anyhow::{Context as _, Result, bail, ensure};
use lab::machine::Debugger;

use super::guest::REQUEST;
use super::symbols::Symbols;
use super::trace::Trace;
use crate::report::{Row, Target};
use crate::{emulated, progress};

/// The guest's kernel, unless another is named.
pub(crate) const KERNEL: &str = "6.12";

/// No packet takes this many instructions.
const MAX_STEPS: u32 = 100_000;

/// Profiles the packet paths. `only` filters them by title and adds per-function counts.
pub(crate) fn measure(kernel: &str, only: Option<&str>) -> Result<Vec<Row>> {
    progress(&format!("profile: Linux {kernel} in a virtual machine"));
    let socket = env::temp_dir().join(format!("debugger-{}", process::id()));
    let mut machine = emulated::machine(kernel, &[], "profile")?;
    machine.tools(&["ip"])?;
    machine.hardware(&Debugger::options(&socket).each_ref().map(String::as_str));
    let mut session = Session { socket: &socket, symbols: Symbols::default(), traces: Vec::new() };
    let words: Vec<String> = only.into_iter().map(str::to_owned).collect();
    let ran =
        emulated::run(machine, &words, |line| Some(session.serve(line.strip_prefix(REQUEST)?)));
    let _ = fs::remove_file(&socket);
    ran?;
    ensure!(!session.traces.is_empty(), "no single-flow path has {only:?} in its title");
    Ok(session.traces.iter().flat_map(|(title, it)| rows(title, it, only.is_some())).collect())
}

fn rows(title: &str, trace: &Trace, by_function: bool) -> Vec<Row> {
    let totals = [
        ("instructions", trace.instructions()),
        ("calls", trace.calls),
        ("tail calls", trace.tail_calls),
    ];
    let totals = totals.map(|(what, count)| (what.to_owned(), count));
    let functions = trace.functions.iter().filter(|_| by_function);
    let functions =
        functions.map(|it| (format!("in {} × {}", it.name, it.entries), it.instructions));
    let row =
        |(what, count): (String, u32)| Row::single(format!("{title}: {what}"), "", count.into());
    let mut rows: Vec<Row> = totals.into_iter().chain(functions).map(row).collect();
    rows[0].target = target(title).map(Target::AtMost);
    rows
}

fn target(title: &str) -> Option<f64> {
    let (family, path) = title.split_once(' ')?;
    let instructions = match path {
        "not ours" => 110.0,
        "forward to a peer" => 300.0,
        "deliver here" => 450.0,
        "reply" => 650.0,
        "new connection here" => 1300.0,
        _ => return None,
    };
    Some(if family == "IPv6" { 1.25 * instructions } else { instructions })
}

struct Session<'a> {
    socket: &'a Path,
    symbols: Symbols,
    traces: Vec<(String, Trace)>,
}

impl Session<'_> {
    fn serve(&mut self, request: &str) -> Result<()> {
        let [flag, verb, first, rest] = request.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            bail!("the guest asks {request:?}")
        };
        let mut debugger = Debugger::attach(self.socket)?;
        debugger.write(flag.parse()?, 1)?;
        if verb == "symbols" {
            let text = debugger.read(first.parse()?, rest.parse()?)?;
            self.symbols = Symbols::parse(&String::from_utf8_lossy(&text));
        } else {
            let trace = self.trace(&mut debugger, first).with_context(|| rest.to_owned())?;
            self.traces.push((rest.to_owned(), trace));
        }
        debugger.detach()
    }

    fn trace(&self, debugger: &mut Debugger, program: &str) -> Result<Trace> {
        let entry =
            self.symbols.program(program).with_context(|| format!("no symbol {program}"))?;
        let mut registers = debugger.run_to(entry)?;
        let (bottom, mut trace) = (registers.stack, Trace::default());
        for _ in 0..MAX_STEPS {
            trace.add(self.symbols.at(registers.instruction)?, registers.stack);
            registers = debugger.step()?;
            if registers.stack > bottom {
                return Ok(trace);
            }
        }
        bail!("{program} has not returned after {MAX_STEPS} instructions")
    }
}
