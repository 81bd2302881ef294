//! Virtual machines: other kernels than this machine's, for as long as one program runs in them.
//!
//! A machine has no disk. Its files are what it is given, in memory, and its first process is a program
//! of the host's, which calls [`first_process`] before anything else. What that writes is what
//! [`Machine::run`] shows and returns. A [`Guest`] runs a shell instead, and is tested from outside.

mod architecture;
mod archive;
mod cards;
mod debugger;
mod guest;
mod inside;
mod modules;

use std::env;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};

use self::architecture::Architecture;
use self::archive::Archive;
pub use self::cards::{give_card, plug_cards, use_card};
pub use self::debugger::{Debugger, Registers};
pub use self::guest::Guest;
pub use self::inside::{end, first_process, is_here, run_to_end};
use self::modules::Modules;

/// Where `cargo xtask test` has put the kernels.
const KERNELS: &str = "KUBE_VIP_KERNELS";

/// Where a machine keeps its modules, and the order to load them in.
const MODULES: &str = "/machine";

/// What only the kernel of a machine is told. It takes a word with a dot for a module's and ignores it.
const MACHINE: &str = "kube_vip.machine";

/// The name of the program inside, which the kernel starts.
pub const PROGRAM: &str = "/init";

/// The directory of a kernel or root file system that `cargo xtask test` has fetched from Debian.
pub fn fetched(name: &str) -> Result<PathBuf> {
    let all = env::var_os(KERNELS).with_context(|| {
        format!("{KERNELS} names no directory with {name}; `cargo xtask test` fetches it")
    })?;
    Ok(Path::new(&all).join(name))
}

/// A kernel that machines run.
#[derive(Clone, Debug)]
pub struct Kernel {
    /// What it is called: `6.1`, or `6.12-arm64` where it is for another processor than this machine's.
    pub name: String,
    architecture: Architecture,
    image: PathBuf,
    modules: PathBuf,
}

impl Kernel {
    /// The one of that name among those that are there.
    pub fn named(name: &str) -> Result<Self> {
        let directory = fetched(name)?;
        let only = |below: &str, start: &str| {
            let at = directory.join(below);
            let entries = fs::read_dir(&at).with_context(|| at.display().to_string())?;
            let mut found = entries.filter_map(Result::ok).map(|entry| entry.path());
            let is_it = |path: &PathBuf| {
                path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(start))
            };
            found.find(is_it).with_context(|| format!("{} has no {start}…", at.display()))
        };
        let image = only("boot", "vmlinuz")?;
        let modules = only("lib/modules", name.split('-').next().unwrap_or_default())?;
        let architecture = Architecture::of(name)?;
        Ok(Self { name: name.to_owned(), architecture, image, modules })
    }
}

/// A machine that is being put together.
#[derive(Debug)]
pub struct Machine {
    kernel: Kernel,
    files: Archive,
    /// In MiB.
    memory: u32,
    devices: Vec<String>,
    environment: Vec<String>,
}

impl Machine {
    /// One with that kernel and these modules, if they are not part of it, whose first process is
    /// `program`.
    pub fn new(kernel: &Kernel, modules: &[&str], program: &Path) -> Result<Self> {
        let mut machine = Self::without_program(kernel, modules)?;
        machine.program(program, Path::new(PROGRAM))?;
        Ok(machine)
    }

    /// The same without a first process, for [`Guest::boot`].
    pub fn without_program(kernel: &Kernel, modules: &[&str]) -> Result<Self> {
        let mut files = Archive::default();
        for directory in ["/dev", "/proc", "/sys", "/run", "/tmp"] {
            files.directory(Path::new(directory));
        }
        let mut order = String::new();
        if !modules.is_empty() {
            for module in Modules::of(&kernel.modules)?.in_order(modules)? {
                let path = Path::new(MODULES).join(format!("{}.ko", module.name));
                files.file(&path, &module.content);
                order += &format!("{}\n", path.display());
            }
        }
        files.file(&Path::new(MODULES).join("order"), order.as_bytes());
        Ok(Self {
            kernel: kernel.clone(),
            files,
            memory: 768,
            devices: Vec::new(),
            environment: Vec::new(),
        })
    }

    /// Gives it a file.
    pub fn file(&mut self, path: &str, content: &[u8]) {
        self.files.file(Path::new(path), content);
    }

    /// Gives it a program under another name, without what only a debugger reads, and the libraries that it
    /// needs.
    pub fn program(&mut self, program: &Path, path: &Path) -> Result<()> {
        let stripped = env::temp_dir().join(format!("stripped-{}-{:p}", std::process::id(), self));
        let output = Command::new("strip").arg("-o").arg(&stripped).arg(program).output();
        let output = output.context("running strip (Debian: binutils)")?;
        // A script stays as it is.
        let content = fs::read(if output.status.success() { &stripped } else { program });
        let _ = fs::remove_file(&stripped);
        self.files.file(path, &content.with_context(|| program.display().to_string())?);
        for library in libraries(program)? {
            if !self.files.has(&library) {
                let content = fs::read(&library).with_context(|| library.display().to_string())?;
                self.files.file(&library, &content);
            }
        }
        Ok(())
    }

    /// Gives it this machine's programs by their names.
    pub fn tools(&mut self, names: &[&str]) -> Result<()> {
        let path = env::var_os("PATH").unwrap_or_default();
        let places: Vec<_> =
            env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from)).collect();
        for name in names {
            let mut found = places.iter().map(|place| place.join(name));
            let found = found.find(|file| file.is_file());
            let found = found.with_context(|| format!("there is no program called {name}"))?;
            self.program(&found, &Path::new("/bin").join(name))?;
        }
        Ok(())
    }

    /// So much memory instead of 768 MiB.
    pub fn memory(&mut self, mebibytes: u32) {
        self.memory = mebibytes;
    }

    /// Adds hardware, in qemu's words.
    pub fn hardware(&mut self, words: &[&str]) {
        self.devices.extend(words.iter().map(|word| (*word).to_owned()));
    }

    /// Adds a variable to the environment of its first process.
    pub fn variable(&mut self, name: &str, value: &str) {
        self.environment.push(format!("{name}={value}"));
    }

    /// Completes a `nice` command to one that runs the machine, with its console on standard input and output.
    fn qemu(self, mut command: Command, directory: &Path, arguments: &[&str]) -> Result<Command> {
        let Self { kernel, files, memory, devices, environment } = self;
        let archive = directory.join("files");
        fs::write(&archive, files.finish()).context("writing the machine's files")?;
        // The kernel hands on what it does not know: variables, and what follows the two dashes. Where the
        // machine has to wait for the processor, its timer seems not to work (`no_timer_check`).
        let line = format!(
            "console={} quiet no_timer_check panic=-1 mitigations=off {MACHINE} {} -- {}",
            kernel.architecture.console(),
            environment.join(" "),
            arguments.join(" ")
        );
        // Where others need the processor they come first: this takes what is left.
        command
            .args(["-n", "19"])
            .args(kernel.architecture.qemu())
            .args(["-accel", "tcg", "-smp", "1"])
            .args(["-display", "none", "-monitor", "none", "-serial", "stdio", "-no-reboot"])
            .args(["-nodefaults", "-m", &format!("{memory}M")])
            .args(&devices)
            .arg("-kernel")
            .arg(&kernel.image)
            .arg("-initrd")
            .arg(&archive)
            .args(["-append", &line]);
        crate::sys::before_exec(&mut command, die_with_parent);
        Ok(command)
    }

    /// Starts it and waits for its end; what it has written. Its first process gets these arguments.
    pub fn run(self, arguments: &[impl AsRef<str>], patience: Duration) -> Result<String> {
        let mut all = String::new();
        self.watch(arguments, patience, |line| {
            // Shown as it comes: a machine takes its time.
            eprintln!("{line}");
            all.extend([line, "\n"]);
            Ok(())
        })?;
        Ok(all)
    }

    /// The same, with each line of its console handed to `read`. An error of that ends the machine.
    pub fn watch(
        self,
        arguments: &[impl AsRef<str>],
        patience: Duration,
        mut read: impl FnMut(&str) -> Result<()> + Send,
    ) -> Result<()> {
        let arguments: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
        let name = self.kernel.name.clone();
        let (output, input) = std::io::pipe().context("making a pipe")?;
        let directory = env::temp_dir().join(format!("machine-{}-{name}", std::process::id()));
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        let log = directory.join("errors");
        let mut command = self.qemu(Command::new("nice"), &directory, &arguments)?;
        command.stdin(Stdio::null()).stdout(input).stderr(File::create(&log)?);
        let mut child = command.spawn().context("starting a virtual machine (nice, qemu)")?;
        drop(command);
        let has_failed = AtomicBool::new(false);
        let (status, result) = thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut lines = BufReader::new(output).split(b'\n');
                let result = lines
                    .try_for_each(|line| read(&String::from_utf8_lossy(&line?).replace('\r', "")));
                has_failed.store(result.is_err(), Ordering::Relaxed);
                result
            });
            let deadline = Instant::now() + patience;
            let is_over = || has_failed.load(Ordering::Relaxed) || Instant::now() >= deadline;
            (wait_or_kill(&mut child, is_over), reader.join())
        });
        let errors = fs::read_to_string(&log).unwrap_or_default();
        let _ = fs::remove_dir_all(&directory);
        result.map_err(|_| anyhow!("the reader panicked"))??;
        match status? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("qemu ended with {status}: {errors}"),
            None => bail!("Linux {name} was not done within {patience:?}, see above"),
        }
    }
}

/// Its exit status; nothing where it had to be killed.
fn wait_or_kill(child: &mut Child, is_over: impl Fn() -> bool) -> Result<Option<ExitStatus>> {
    while !is_over() {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        thread::sleep(Duration::from_millis(50));
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// The shared libraries of a program, with their loader.
fn libraries(program: &Path) -> Result<Vec<PathBuf>> {
    let output = Command::new("ldd").arg(program).output().context("running ldd")?;
    let text = String::from_utf8_lossy(&output.stdout);
    // `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x…)`, `/lib64/ld-linux-x86-64.so.2 (0x…)`.
    let paths = text.lines().filter(|line| !line.contains("not found")).filter_map(|line| {
        line.split_whitespace().find(|word| word.starts_with('/')).map(PathBuf::from)
    });
    Ok(paths.collect())
}

/// Between fork and exec: a test that is killed leaves no machine behind.
fn die_with_parent() -> std::io::Result<()> {
    Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?)
}
