//! Watches the configuration file for changes.
//!
//! Polling is used instead of inotify, because it also works for the swapped symlinks of a Kubernetes `ConfigMap` and
//! on network file systems.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::origin::{self, Origin};
use crate::config::{Config, ConfigError, ServicePorts};
use crate::sources::{Change, Source};

const INTERVAL: Duration = Duration::from_millis(500);
/// A writer that truncates and writes is given this long to finish.
const SETTLE: Duration = Duration::from_millis(50);
/// A timestamp this recent is unreliable, because another write could get the same one.
const FRESH: Duration = Duration::from_secs(2);
/// Consecutive read failures before an error is reported, since editors may delete and recreate the file.
const MAX_READ_FAILURES: u32 = 3;

/// Watches the file that `config` was loaded from, if any, until the source is dropped. SIGHUP triggers an immediate
/// check.
pub(crate) fn watch(origin: Origin, config: Config) -> Source {
    let name = origin.name();
    let changes = watch_every(INTERVAL, origin, Arc::new(config.clone()));
    Source { name, config, ports: ServicePorts::default(), changes }
}

/// Spawns a task that polls the configuration file at each `interval`, and returns the channel on which it reports
/// changes from `current`. If there is no file, the channel stays open and silent.
fn watch_every(
    interval: Duration,
    origin: Origin,
    current: Arc<Config>,
) -> mpsc::Receiver<Result<Change, ConfigError>> {
    let (sender, receiver) = mpsc::channel(1);
    let Some(path) = origin.file.clone() else {
        tokio::spawn(async move {
            // Without a handler, SIGHUP would terminate the process.
            let _hangup = signal(SignalKind::hangup());
            sender.closed().await;
        });
        return receiver;
    };

    let watcher = Watcher { path, origin, last_reported: None, metadata: None, read_failures: 0 };
    tokio::spawn(watcher.run(interval, current, sender));
    receiver
}

struct Watcher {
    path: PathBuf,
    origin: Origin,
    /// The content that was last reported.
    last_reported: Option<Fingerprint>,
    /// The file's metadata at the last read; `None` forces a reread.
    metadata: Option<FileMetadata>,
    read_failures: u32,
}

/// Identifies the result of reading the file.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fingerprint {
    Hash(u64),
    Unreadable(io::ErrorKind),
}

impl Watcher {
    /// Polls the configuration file at each `interval` and on SIGHUP, and sends each new configuration or error to
    /// `sender`, until that channel closes. `initial` is the configuration that was loaded at startup.
    async fn run(
        mut self,
        interval: Duration,
        initial: Arc<Config>,
        sender: mpsc::Sender<Result<Change, ConfigError>>,
    ) {
        let mut hangup = signal(SignalKind::hangup())
            .inspect_err(|error| tracing::warn!(%error, "failed to install the SIGHUP handler"))
            .ok();
        let mut initial = Some(initial);

        loop {
            if let Some(result) = self.poll().await {
                // The first poll counts as a change only if the file differs from the one loaded at startup.
                let is_unchanged =
                    initial.take().is_some_and(|config| result.as_ref() == Ok(&*config));
                let change =
                    result.map(|config| Change::All(Box::new(config), ServicePorts::default()));
                if !is_unchanged && sender.send(change).await.is_err() {
                    return;
                }
            }

            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = wait_for_signal(hangup.as_mut()) => {
                    tracing::info!(path = %self.path.display(), "SIGHUP: rereading the configuration");
                    // Make the next poll report the file even if it is unchanged: `kube-vip reload` waits for that.
                    self.metadata = None;
                    self.last_reported = None;
                }
                () = sender.closed() => return,
            }
        }
    }

    /// Parses the file if its content has changed since it was last reported. Returns `None` if there is nothing new,
    /// or if the file has only just become unreadable.
    async fn poll(&mut self) -> Option<Result<Config, ConfigError>> {
        // Unchanged metadata shows cheaply that the content is unchanged too.
        let path = self.path.clone();
        let metadata = spawn_blocking(move || FileMetadata::of(&path)).await.ok().flatten();
        if metadata.is_some() && metadata == self.metadata {
            return None;
        }

        // The fingerprint is a hash of the content or, if the read has failed, the kind of error.
        let (fingerprint, content) = self.read_until_stable().await;
        let is_reported = self.last_reported.as_ref() == Some(&fingerprint);

        if content.is_ok() {
            self.read_failures = 0;
            // A second write could get the same timestamp as a recent one, so recent metadata is not remembered.
            self.metadata = metadata.filter(|metadata| !metadata.was_just_changed());
        } else {
            // A new read error is reported only if it persists, because an editor may be about to recreate the file.
            // The first poll after startup or SIGHUP must give a result, so it reports the error at once.
            let is_first_poll = self.last_reported.is_none();
            let is_new_failure = !is_first_poll && !is_reported;
            if is_new_failure && self.read_failures + 1 < MAX_READ_FAILURES {
                self.read_failures += 1;
                return None;
            }
            self.metadata = None;
        }

        if is_reported {
            return None;
        }
        self.last_reported = Some(fingerprint);
        parse(self.origin.clone(), content).await
    }

    /// Reads the file until two reads agree, or it has the content that was last reported, so as not to catch it half
    /// written. Returns the last read and its fingerprint.
    async fn read_until_stable(&self) -> (Fingerprint, io::Result<Vec<u8>>) {
        let mut previous = None;
        loop {
            let bytes = read(&self.path).await;
            let fingerprint = match &bytes {
                Ok(bytes) => Fingerprint::Hash(hash(bytes)),
                Err(error) => Fingerprint::Unreadable(error.kind()),
            };
            if self.last_reported.as_ref() == Some(&fingerprint)
                || previous.as_ref() == Some(&fingerprint)
            {
                return (fingerprint, bytes);
            }

            previous = Some(fingerprint);
            tokio::time::sleep(SETTLE).await;
        }
    }
}

/// Waits for the signal. Never returns if there is no `handler`.
async fn wait_for_signal(handler: Option<&mut Signal>) {
    let Some(handler) = handler else { return std::future::pending().await };
    handler.recv().await;
}

/// Turns the result of reading the file into a configuration or an error, on a blocking thread. Returns `None` if that
/// thread fails.
async fn parse(
    origin: Origin,
    content: io::Result<Vec<u8>>,
) -> Option<Result<Config, ConfigError>> {
    let parsing = spawn_blocking(move || match content {
        Ok(bytes) => origin.parse(&bytes),
        Err(error) => Err(origin::unreadable(&origin.name(), &error)),
    });
    parsing.await.ok()
}

/// Reads on a blocking thread, because an unreachable network mount hangs the reader.
async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    let read = spawn_blocking(move || origin::read_regular(&path)).await;
    read.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

/// Changes whenever the file does, except for two changes within the clock's resolution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileMetadata {
    file: (u64, u64),
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileMetadata {
    fn of(path: &Path) -> Option<Self> {
        let meta = fs::metadata(path).ok()?;
        Some(Self {
            file: (meta.dev(), meta.ino()),
            size: meta.size(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        })
    }

    /// Whether the file's ctime is at most [`FRESH`] ago, so that another write could still get the same timestamp.
    fn was_just_changed(&self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let (changed_seconds, _nanoseconds) = self.changed;
        let age = i64::try_from(now.as_secs()).unwrap_or(i64::MAX).saturating_sub(changed_seconds);
        age <= FRESH.as_secs() as i64
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::testing::TempDir;

    fn text(vip: &str) -> String {
        format!("localPeer: {{id: a, address: 10.0.0.1}}\ninterface: eth0\nvip: {vip}\n")
    }

    struct Watched {
        dir: TempDir,
        receiver: mpsc::Receiver<Result<Change, ConfigError>>,
    }

    impl Watched {
        fn path(&self) -> PathBuf {
            self.dir.path().join("config.yaml")
        }

        fn new() -> Self {
            let dir = TempDir::new();
            let path = dir.path().join("config.yaml");
            fs::write(&path, text("10.0.0.100")).unwrap();
            let config = Arc::new(Origin::file(&path).load().unwrap());
            let receiver = watch_every(Duration::from_millis(10), Origin::file(&path), config);
            Self { dir, receiver }
        }

        async fn vip(&mut self) -> Result<String, String> {
            let next = tokio::time::timeout(Duration::from_secs(5), self.receiver.recv());
            let result = next.await.expect("in time").expect("a watcher");
            match result {
                Ok(Change::All(config, _)) => {
                    Ok(config.vips.addresses().next().unwrap().to_string())
                }
                Ok(ports @ Change::Ports(_)) => panic!("{ports:?}"),
                Err(error) => Err(error.to_string()),
            }
        }

        async fn nothing(&mut self) {
            let next = tokio::time::timeout(Duration::from_millis(400), self.receiver.recv());
            assert!(next.await.is_err());
        }
    }

    #[tokio::test]
    async fn changes_and_errors_are_reported_once() {
        let mut watched = Watched::new();
        watched.nothing().await;
        fs::write(watched.path(), text("10.0.0.101")).unwrap();
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.101");
        watched.nothing().await;
        fs::write(watched.path(), text("10.0.0.256")).unwrap();
        assert!(watched.vip().await.unwrap_err().contains("line 3: vip: \"10.0.0.256\""));
        fs::write(watched.path(), text("10.0.0.101")).unwrap();
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.101");
        fs::write(watched.path(), text("10.0.0.101")).unwrap();
        watched.nothing().await;
    }

    #[tokio::test]
    async fn renames_over_the_file_are_followed() {
        let mut watched = Watched::new();
        let new = watched.dir.path().join("new");
        fs::write(&new, text("10.0.0.102")).unwrap();
        fs::rename(&new, watched.path()).unwrap();
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.102");
    }

    #[tokio::test]
    async fn a_config_maps_links_are_followed() {
        let dir = TempDir::new();
        let at = |name: &str| dir.path().join(name);
        for (name, vip) in [("one", "10.0.0.1"), ("two", "10.0.0.2")] {
            fs::create_dir(at(name)).unwrap();
            fs::write(
                at(name).join("config.yaml"),
                text(vip).replace("address: 10.0.0.1", "address: 10.0.0.9"),
            )
            .unwrap();
        }
        symlink("one", at("..data")).unwrap();
        symlink("..data/config.yaml", at("config.yaml")).unwrap();
        let path = at("config.yaml");
        let config = Arc::new(Origin::file(&path).load().unwrap());
        let receiver = watch_every(Duration::from_millis(10), Origin::file(&path), config);
        symlink("two", at("..tmp")).unwrap();
        fs::rename(at("..tmp"), at("..data")).unwrap();
        let mut watched = Watched { dir, receiver };
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.2");
    }

    #[tokio::test]
    async fn a_deleted_file_is_reported() {
        let mut watched = Watched::new();
        watched.nothing().await;
        fs::remove_file(watched.path()).unwrap();
        assert!(watched.vip().await.unwrap_err().contains("cannot be read: No such file"));
        watched.nothing().await;
        fs::write(watched.path(), text("10.0.0.100")).unwrap();
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.100");
    }

    #[tokio::test]
    async fn a_pipe_is_reported_without_blocking() {
        let mut watched = Watched::new();
        watched.nothing().await;
        fs::remove_file(watched.path()).unwrap();
        nix::unistd::mkfifo(&watched.path(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(watched.vip().await.unwrap_err().contains("not a regular file"));
        fs::remove_file(watched.path()).unwrap();
        fs::write(watched.path(), text("10.0.0.101")).unwrap();
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.101");
    }

    #[tokio::test]
    async fn a_change_before_the_first_poll_is_reported() {
        let dir = TempDir::new();
        let path = dir.path().join("config.yaml");
        fs::write(&path, text("10.0.0.100")).unwrap();
        let config = Arc::new(Origin::file(&path).load().unwrap());
        fs::write(&path, text("10.0.0.103")).unwrap();
        let receiver = watch_every(Duration::from_millis(10), Origin::file(&path), config);
        let mut watched = Watched { dir, receiver };
        assert_eq!(watched.vip().await.unwrap(), "10.0.0.103");
    }
}
