//! The test programs, as cargo would run them.
//!
//! Cargo knows which there are, and in which directory and with which variables each is run. It is told that
//! xtask runs them (`target.*.runner`), which only notes what it was told.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::paths;

/// Names the directory of the notes.
const NOTES: &str = "KUBE_VIP_TEST_PROGRAMS";

/// What cargo says before it runs one.
const HEADING: &str = "Running ";

/// How cargo would run a test program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Program {
    path: PathBuf,
    directory: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
}

/// Notes how a test program would be run (cargo calls this)
#[derive(Debug, clap::Args)]
pub(crate) struct NoteArgs {
    /// The program, and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    line: Vec<OsString>,
}

/// In the place of the test program.
pub(crate) fn note(args: NoteArgs) -> Result<bool> {
    let mut line = args.line.into_iter();
    let path = PathBuf::from(line.next().context("cargo names no program")?);
    let arguments: Vec<OsString> = line.collect();
    let is_cargos = path.parent().and_then(Path::file_name) == Some(OsStr::new("deps"));
    let notes = env::var_os(NOTES).filter(|_| is_cargos);
    let Some(notes) = notes else {
        // An example in the documentation, gone when rustdoc has ended.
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

/// Where `cargo test` notes its programs instead of running them.
#[derive(Debug)]
pub(crate) struct Notes(PathBuf);

impl Notes {
    /// Has it do so; to be called before it is given arguments for the programs.
    pub(crate) fn ask(cargo: &mut Command) -> Result<Self> {
        let notes = paths::target().join("xtask/programs");
        let _ = fs::remove_dir_all(&notes);
        fs::create_dir_all(&notes).with_context(|| format!("making {}", notes.display()))?;
        let this = env::current_exe().context("where is this program?")?;
        let runner = [this.display().to_string(), "note-test-program".to_owned()];
        cargo.arg("--config").arg(format!("target.'cfg(all())'.runner = {runner:?}"));
        cargo.env(NOTES, &notes);
        Ok(Self(notes))
    }

    /// The programs, in cargo's order, once it has ended.
    pub(crate) fn read(&self) -> Result<Vec<Program>> {
        let entries = fs::read_dir(&self.0)?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<Result<Vec<_>>>()?;
        paths.sort();
        paths.iter().map(|path| Program::from_bytes(&fs::read(path)?)).collect()
    }
}

/// Whether cargo says with this line that it runs a test program, which is not true then.
pub(crate) fn is_heading(line: &str) -> bool {
    without_colours(line).trim_start().starts_with(HEADING)
}

/// Cargo has some on a terminal.
fn without_colours(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once('m').map_or("", |(_, rest)| rest))
}

impl Program {
    /// The name of its file, which no other one has.
    pub(crate) fn file(&self) -> String {
        self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The name of cargo's target: the file's without the hash.
    pub(crate) fn name(&self) -> String {
        let file = self.file();
        file.rsplit_once('-').map_or(file.as_str(), |(name, _)| name).to_owned()
    }

    /// The same with more arguments.
    pub(crate) fn with(&self, arguments: &[&str]) -> Self {
        let mut program = self.clone();
        program.arguments.extend(arguments.iter().map(OsString::from));
        program
    }

    /// These count instead of any of the same names.
    pub(crate) fn add_variables(&mut self, variables: &[(&str, OsString)]) {
        self.variables.extend(variables.iter().map(|(name, value)| (name.into(), value.clone())));
    }

    /// The program with its arguments, in its place and surroundings.
    pub(crate) fn command(&self, arguments: &[OsString]) -> Command {
        let mut command = Command::new(&self.path);
        command.args(arguments).current_dir(&self.directory);
        command.env_clear().envs(self.variables.iter().cloned());
        command
    }

    /// Texts that end with a zero byte, and a number where many follow.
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
        let mut next = || parts.next().context("a note of a test program ends early");
        let (path, directory) = (next()?.into(), next()?.into());
        let count = next()?.to_string_lossy().parse::<usize>().context("no number")?;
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
    /// One of that name, without arguments.
    pub(crate) fn named(name: &str) -> Self {
        let path = format!("deps/{name}-0123").into();
        Self { path, directory: PathBuf::new(), arguments: Vec::new(), variables: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::{Program, is_heading};

    #[test]
    fn a_note_is_read_as_it_was_written() {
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
    fn only_cargos_words_are_headings() {
        assert!(is_heading("     Running unittests src/lib.rs (target/debug/deps/lab-0123)"));
        assert!(is_heading("\x1b[1m\x1b[92m     Running\x1b[0m suites/main.rs (deps/suites-0123)"));
        assert!(!is_heading("running 3 tests"));
        assert!(!is_heading("   Doc-tests lab"));
    }
}
