//! Writes to standard output and standard error, tolerating closed pipes.

use std::io::{self, BufWriter, IsTerminal as _, Write};

use anyhow::Context;
use kube_vip_kubernetes::inspect;

use crate::settings::Problem;
use crate::status::Style;

/// Output format of a command.
#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(super) enum Format {
    #[default]
    Text,
    Json,
}

/// Prints to standard output. A broken pipe (`| head -1`) is not an error.
pub(super) fn print(text: impl AsRef<[u8]>) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_ref()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("failed to write to standard output")
        }
        _ => Ok(()),
    }
}

/// Lets `write` stream large output to standard output. A broken pipe is not an error, even if `write` has failed
/// because of it.
pub(super) fn stream(
    write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut out = BufWriter::new(Stdout { error: None });
    let result = write(&mut out).and_then(|()| Ok(out.flush()?));

    // `Stdout` has saved any I/O error, which `write` may have wrapped beyond recognition.
    let (stdout, _unwritten) = out.into_parts();
    match stdout.error {
        Some(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Some(error) => Err(error).context("failed to write to standard output"),
        None => result,
    }
}

/// Standard output that saves its I/O error, because serializers preserve only the message.
struct Stdout {
    error: Option<io::Error>,
}

impl Write for Stdout {
    /// Writes and flushes `bytes`. An error is also saved, so that [`stream`] can recognise a broken pipe however the
    /// caller wraps it.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut out = io::stdout().lock();
        match out.write_all(bytes).and_then(|()| out.flush()) {
            Ok(()) => Ok(bytes.len()),
            Err(error) => {
                let kind = error.kind();
                self.error = Some(error);
                Err(kind.into())
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints all of several errors but the last one, which is for the caller to return.
pub(super) fn print_all_but_last(errors: impl Iterator<Item = anyhow::Error>) -> anyhow::Error {
    let mut errors: Vec<_> = errors.collect();
    let last = errors.pop();
    for earlier in &errors {
        error(earlier);
    }
    last.unwrap_or_else(|| anyhow::anyhow!("unknown error"))
}

/// Prints all `problems` of the settings but the last, and returns that one as the error for the caller to report.
pub(super) fn report_problems(problems: &[Problem]) -> anyhow::Error {
    print_all_but_last(problems.iter().map(|problem| anyhow::anyhow!("{problem}")))
}

/// Colours on a terminal, unless `NO_COLOR` is set.
pub(super) fn style() -> Style {
    Style {
        wide: false,
        colour: io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none(),
    }
}

pub(super) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

pub(super) fn warning(text: &str) {
    let _ = writeln!(io::stderr(), "warning: {text}");
}

/// Prints an error and what caused it, as one line.
pub(super) fn error(error: &anyhow::Error) {
    let line = inspect::describe(error.as_ref()).split_whitespace().collect::<Vec<_>>().join(" ");
    let _ = writeln!(io::stderr(), "error: {line}");
}
