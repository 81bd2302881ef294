//! Runs a program on another kernel, in a qemu VM.
//!
//! A VM has only an initramfs. Its PID 1 is a host binary that must call [`first_process`] first. [`Machine::run`]
//! prints and returns its output. A [`Guest`] runs a shell instead, and is tested from outside.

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

/// Names the directory with the kernels that `cargo xtask test` fetched.
const KERNELS: &str = "KUBE_VIP_KERNELS";

/// The guest directory with the kernel modules and their load order.
const MODULES: &str = "/machine";

/// Marks a test VM on the kernel command line. Because of the dot, the kernel ignores it as a module parameter.
const MACHINE: &str = "kube_vip.machine";

/// The path of the guest's init program.
pub const PROGRAM: &str = "/init";

/// The directory of a kernel or root file system that `cargo xtask test` has fetched from Debian.
pub fn fetched(name: &str) -> Result<PathBuf> {
    let all = env::var_os(KERNELS).with_context(|| {
        format!("{KERNELS} names no directory with {name}; `cargo xtask test` fetches it")
    })?;
    Ok(Path::new(&all).join(name))
}

#[derive(Clone, Debug)]
pub struct Kernel {
    /// For example `6.1`, or `6.12-arm64` for a foreign architecture.
    pub name: String,
    architecture: Architecture,
    image: PathBuf,
    modules: PathBuf,
}

impl Kernel {
    /// Finds a fetched kernel by name.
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

/// A VM builder.
#[derive(Debug)]
pub struct Machine {
    kernel: Kernel,
    files: Archive,
    /// In MiB.
    memory: u32,
    processors: usize,
    kernel_options: String,
    devices: Vec<String>,
    environment: Vec<String>,
}

impl Machine {
    /// A VM with `program` as init. Built-in modules are skipped.
    pub fn new(kernel: &Kernel, modules: &[&str], program: &Path) -> Result<Self> {
        let mut machine = Self::without_program(kernel, modules)?;
        machine.program(program, Path::new(PROGRAM))?;
        Ok(machine)
    }

    /// A VM without an init program, for [`Guest::boot`].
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
            processors: 1,
            kernel_options: String::new(),
            devices: Vec::new(),
            environment: Vec::new(),
        })
    }

    /// Adds a file to the initramfs.
    pub fn file(&mut self, path: &str, content: &[u8]) {
        self.files.file(Path::new(path), content);
    }

    /// Adds a stripped copy of `program` at `path`, with its shared libraries.
    pub fn program(&mut self, program: &Path, path: &Path) -> Result<()> {
        let stripped = env::temp_dir().join(format!("stripped-{}-{:p}", std::process::id(), self));
        let output = Command::new("strip").arg("-o").arg(&stripped).arg(program).output();
        let output = output.context("running strip (Debian: binutils)")?;
        // Scripts cannot be stripped.
        let content = fs::read(if output.status.success() { &stripped } else { program });
        let _ = fs::remove_file(&stripped);
        self.files.file(path, &content.with_context(|| program.display().to_string())?);
        for library in libraries(program)? {
            if !self.files.has(&library) {
                let content = fs::read(&library).with_context(|| library.display().to_string())?;
                self.files.file(&library, &content);
                if let Some(copy) = path_without_loader_cache(&library) {
                    self.files.file(&copy, &content);
                }
            }
        }
        Ok(())
    }

    /// Copies these host programs to the guest's `/bin`.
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

    /// Sets the memory size (default: 768 MiB).
    pub fn memory(&mut self, mebibytes: u32) {
        self.memory = mebibytes;
    }

    /// Sets the number of CPUs (default: 1).
    pub fn processors(&mut self, count: usize) {
        self.processors = count;
    }

    /// Makes an amd64 guest's time pass about `factor` times slower, by overstating the rate of its TSC.
    pub fn slow_clock(&mut self, factor: u32) {
        const TYPICAL_TSC_KHZ: u32 = 2_500_000;

        let rate = TYPICAL_TSC_KHZ * factor;
        self.kernel_options = format!("tsc_early_khz={rate} tsc=reliable clocksource=tsc");
    }

    /// Adds qemu device arguments.
    pub fn hardware(&mut self, words: &[&str]) {
        self.devices.extend(words.iter().map(|word| (*word).to_owned()));
    }

    /// Sets an environment variable for init.
    pub fn variable(&mut self, name: &str, value: &str) {
        self.environment.push(format!("{name}={value}"));
    }

    /// Completes a `nice` command to one that runs the machine, with its console on standard input and output.
    fn qemu(self, mut command: Command, directory: &Path, arguments: &[&str]) -> Result<Command> {
        let Self { kernel, files, memory, processors, kernel_options, devices, environment } = self;
        let archive = directory.join("files");
        fs::write(&archive, files.finish()).context("writing the machine's files")?;
        // The kernel passes unknown variables and everything after `--` to init. `no_timer_check` is needed because
        // the timer appears broken when the VM is starved of CPU.
        let line = format!(
            "console={} quiet no_timer_check panic=-1 mitigations=off {kernel_options} {MACHINE} {} -- {}",
            kernel.architecture.console(),
            environment.join(" "),
            arguments.join(" ")
        );
        // Run at the lowest priority so that other tests are not starved.
        command
            .args(["-n", "19"])
            .args(kernel.architecture.qemu())
            .args(["-accel", "tcg", "-smp", &processors.to_string()])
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

    /// Runs the VM to completion, passing `arguments` to init. Returns the console output.
    pub fn run(self, arguments: &[impl AsRef<str>], timeout: Duration) -> Result<String> {
        let mut all = String::new();
        self.watch(arguments, timeout, |line| {
            // Stream the output, because VMs are slow.
            eprintln!("{line}");
            all.extend([line, "\n"]);
            Ok(())
        })?;
        Ok(all)
    }

    /// Like `run`, but passes each console line to `read`. An error from `read` kills the VM.
    pub fn watch(
        self,
        arguments: &[impl AsRef<str>],
        timeout: Duration,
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
            let deadline = Instant::now() + timeout;
            let is_over = || has_failed.load(Ordering::Relaxed) || Instant::now() >= deadline;
            (wait_or_kill(&mut child, is_over), reader.join())
        });
        let errors = fs::read_to_string(&log).unwrap_or_default();
        let _ = fs::remove_dir_all(&directory);
        result.map_err(|_| anyhow!("the reader panicked"))??;
        match status? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("qemu ended with {status}: {errors}"),
            None => bail!("Linux {name} was not done within {timeout:?}, see above"),
        }
    }
}

/// Returns `None` if the child had to be killed.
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

/// Where the loader finds a library without the host's `/etc/ld.so.cache`, which guests and containers lack. `None` for
/// a library of the distribution. A separately installed GCC has its own `libgcc_s`, for example.
pub fn path_without_loader_cache(library: &Path) -> Option<PathBuf> {
    let is_packaged = ["/lib", "/lib64", "/usr/lib"].iter().any(|root| library.starts_with(root));
    if is_packaged {
        return None;
    }
    Some(Path::new("/usr/lib").join(library.file_name()?))
}

/// Between fork and exec: a test that is killed leaves no machine behind.
fn die_with_parent() -> std::io::Result<()> {
    Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?)
}
