//! Runs the test binary as a helper process on a lab host, to get a separate open file limit.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::host::Host;
use crate::server::Server;

/// The environment variable with a worker's role.
const ROLE: &str = "KUBE_VIP_TEST_ROLE";

/// A process that runs one ignored test, controlled by its [`role`](Self::role). Output lines that start with "@" are
/// messages to the parent.
#[derive(Debug)]
pub struct Worker {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Worker {
    /// Returns `None` if this process is not a worker.
    pub fn role() -> Option<String> {
        std::env::var(ROLE).ok()
    }

    /// Sends a message to the parent.
    pub fn say(line: &str) {
        println!("@{line}");
    }

    /// Blocks until the parent calls `go`.
    pub fn wait() -> Result<()> {
        std::io::stdin().read_line(&mut String::new())?;
        Ok(())
    }

    /// The body of a suite's ignored `servers` test, which runs the backends for [`serve`](Self::serve).
    pub fn be_servers() -> Result<()> {
        let Some(role) = Self::role() else { return Ok(()) };
        let mut words = role.split(' ');
        let name = words.next().context("a name")?;
        let addresses = words.map(str::parse).collect::<Result<Vec<SocketAddr>, _>>()?;
        Self::allow_descriptors()?;
        let _server = Server::here(name, &addresses)?;
        Self::say("ready");
        Self::wait()
    }

    /// Servers at these addresses of a host, as a process of their own: both ends of ten thousand
    /// connections in one process would be more than it may open.
    pub fn serve(host: &Host, addresses: &[SocketAddr]) -> Result<Self> {
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        let role = format!("{} {}", host.name(), addresses.join(" "));
        let mut worker = Self::start(host, "servers", &role)?;
        worker.says("ready")?;
        Ok(worker)
    }

    /// Lets this process open as many files as the system allows.
    pub fn allow_descriptors() -> Result<()> {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, most, most).context("raising the open file limit")
    }

    /// Runs `test` of this program on a host, with that role.
    pub fn start(host: &Host, test: &str, role: &str) -> Result<Self> {
        let mut command = host.command(std::env::current_exe()?);
        command.args(["--ignored", "--exact", test, "--nocapture"]).env(ROLE, role);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("its output")?).lines();
        Ok(Self { child, lines })
    }

    /// Releases the worker from `wait`.
    pub fn go(&mut self) -> Result<()> {
        Ok(self.child.stdin.as_mut().context("its input")?.write_all(b"\n")?)
    }

    /// Reads the worker's next message, which must start with `word`.
    pub fn says(&mut self, word: &str) -> Result<String> {
        for line in &mut self.lines {
            if let Some(reported) = line?.strip_prefix('@').map(str::to_owned) {
                ensure!(reported.starts_with(word), "{reported:?} instead of {word:?}");
                return Ok(reported);
            }
        }
        bail!("the worker exited before reporting {word}")
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
