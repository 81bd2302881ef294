//! Discovers the test binaries and how cargo would invoke them.
//!
//! xtask registers itself as cargo's `target.*.runner`, and records each binary's arguments, directory and
//! environment instead of running it.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::paths;

/// Environment variable for the directory of recorded invocations.
const NOTES: &str = "KUBE_VIP_TEST_PROGRAMS";

/// The name that rustdoc gives to the binary of a doctest.
const DOCTEST: &str = "rust_out";

/// Prefix of the line that cargo prints before each test binary.
const HEADING: &str = "Running ";

/// How cargo would run a test program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    path: PathBuf,
    directory: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
}

/// Record the invocation of a test binary (called by cargo)
#[derive(Debug, clap::Args)]
pub(crate) struct NoteArgs {
    /// The program, and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    line: Vec<OsString>,
}

/// The runner entry point: records an invocation.
pub(crate) fn note(args: NoteArgs) -> Result<bool> {
    let mut line = args.line.into_iter();
    let path = PathBuf::from(line.next().context("missing test binary argument")?);
    let arguments: Vec<OsString> = line.collect();
    let is_doctest = path.file_name() == Some(OsStr::new(DOCTEST));
    let notes = env::var_os(NOTES).filter(|_| !is_doctest);
    let Some(notes) = notes else {
        // Run it now, because rustdoc deletes the binary.
        return Err(Command::new(&path).args(arguments).exec())
            .with_context(|| format!("running {}", path.display()));
    };
    let variables = env::vars_os().filter(|(name, _)| name != NOTES).collect();
    let program = Program { path, directory: env::current_dir()?, arguments, variables };
    let number = fs::read_dir(&notes).map_or(0, Iterator::count);
    let note = Path::new(&notes).join(format!("{number:04}"));
    fs::write(&note, program.to_bytes()).with_context(|| format!("writing {}", note.display()))?;
    Ok(true)
}

/// The directory of recorded invocations.
#[derive(Debug)]
pub(crate) struct Notes(PathBuf);

impl Notes {
    /// Configures `cargo` to record invocations. Call this before adding test arguments.
    pub(crate) fn ask(cargo: &mut Command) -> Result<Self> {
        let notes = paths::target().join("xtask/programs");
        let _ = fs::remove_dir_all(&notes);
        fs::create_dir_all(&notes).with_context(|| format!("creating {}", notes.display()))?;
        let this = env::current_exe().context("failed to locate the xtask binary")?;
        let runner = [this.display().to_string(), "note-test-program".to_owned()];
        cargo.arg("--config").arg(format!("target.'cfg(all())'.runner = {runner:?}"));
        cargo.env(NOTES, &notes);
        Ok(Self(notes))
    }

    /// Reads the invocations in order, after cargo has exited.
    pub(crate) fn read(&self) -> Result<Vec<Program>> {
        let entries = fs::read_dir(&self.0)?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<Result<Vec<_>>>()?;
        paths.sort();
        paths.iter().map(|path| Program::from_bytes(&fs::read(path)?)).collect()
    }
}

/// Whether this is cargo's "Running" line, which is misleading while invocations are only recorded.
pub(crate) fn is_heading(line: &str) -> bool {
    without_colours(line).trim_start().starts_with(HEADING)
}

/// Strips ANSI colour codes.
fn without_colours(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once('m').map_or("", |(_, rest)| rest))
}

impl Program {
    /// The binary's unique file name.
    pub(crate) fn file(&self) -> String {
        self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The cargo target name: the file name without its hash.
    pub(crate) fn name(&self) -> String {
        let file = self.file();
        file.rsplit_once('-').map_or(file.as_str(), |(name, _)| name).to_owned()
    }

    /// A copy with additional arguments.
    pub(crate) fn with(&self, arguments: &[&str]) -> Self {
        let mut program = self.clone();
        program.arguments.extend(arguments.iter().map(OsString::from));
        program
    }

    /// Adds or overrides environment variables.
    pub(crate) fn add_variables(&mut self, variables: &[(&str, OsString)]) {
        self.variables.extend(variables.iter().map(|(name, value)| (name.into(), value.clone())));
    }

    /// A command with the recorded directory and environment.
    pub(crate) fn command(&self, arguments: &[OsString]) -> Command {
        let mut command = Command::new(&self.path);
        command.args(arguments).current_dir(&self.directory);
        command.env_clear().envs(self.variables.iter().cloned());
        command
    }

    /// Serialises to NUL-terminated strings: path, directory, argument count, arguments and environment.
    fn to_bytes(&self) -> Vec<u8> {
        let count = OsString::from(self.arguments.len().to_string());
        let variables = self.variables.iter().flat_map(|(name, value)| [name, value]);
        let parts = [self.path.as_os_str(), self.directory.as_os_str(), &count];
        let parts = parts.into_iter().chain(self.arguments.iter().map(OsString::as_os_str));
        let parts = parts.chain(variables.map(OsString::as_os_str));
        parts.flat_map(|part| part.as_bytes().iter().copied().chain([0])).collect()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let mut parts = bytes.split(|byte| *byte == 0).map(|it| OsString::from_vec(it.to_vec()));
        let mut next = || parts.next().context("truncated test invocation record");
        let (path, directory) = (next()?.into(), next()?.into());
        let count = next()?.to_string_lossy().parse::<usize>().context("invalid argument count")?;
        let arguments = (0..count).map(|_| next()).collect::<Result<_>>()?;
        let mut variables = Vec::new();
        while let (Some(name), Some(value)) = (parts.next(), parts.next()) {
            variables.push((name, value));
        }
        Ok(Self { path, directory, arguments, variables })
    }
}

#[cfg(test)]
impl Program {
    /// A dummy invocation without arguments.
    pub(crate) fn named(name: &str) -> Self {
        let path = format!("deps/{name}-0123").into();
        Self { path, directory: PathBuf::new(), arguments: Vec::new(), variables: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::{Program, is_heading};

    #[test]
    fn a_program_record_round_trips() {
        let program = Program {
            path: "/t/debug/deps/kube_vip-0123".into(),
            directory: "/repo/kube-vip".into(),
            arguments: vec!["arp".into(), "".into(), "--nocapture".into()],
            variables: vec![("A".into(), "b=c\n".into()), ("EMPTY".into(), "".into())],
        };
        assert_eq!(Program::from_bytes(&program.to_bytes()).unwrap(), program);
        assert_eq!(program.name(), "kube_vip");
    }

    #[test]
    fn only_cargo_running_lines_are_headings() {
        assert!(is_heading("     Running unittests src/lib.rs (target/debug/deps/lab-0123)"));
        assert!(is_heading("\x1b[1m\x1b[92m     Running\x1b[0m suites/main.rs (deps/suites-0123)"));
        assert!(!is_heading("running 3 tests"));
        assert!(!is_heading("   Doc-tests lab"));
    }
}
