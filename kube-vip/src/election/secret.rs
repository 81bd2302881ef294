//! Loads the quorum's shared secret, checks its file permissions, and reloads it on change.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kube_vip_quorum::transport::{Keyring, Protection, Secrets};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::SecretSource;
use crate::linux::secret_file::exposure;
use crate::text::read_file;

/// Environment variable that holds the secret if the configuration has none.
const VARIABLE: &str = "vip_secret";

/// Poll interval of the secret file. Two consecutive reads must match, because writes may not be atomic.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the credentials for peer traffic.
///
/// # Errors
/// The secret is missing or invalid.
pub(crate) fn load_credentials(source: &SecretSource) -> anyhow::Result<Protection> {
    match source {
        SecretSource::Insecure => Ok(Protection::Insecure),
        source => Ok(Protection::Secret(read(source)?.into())),
    }
}

/// Reads the secrets from the configuration, a file or the environment. Fails if there are none, or if they are
/// invalid.
fn read(source: &SecretSource) -> anyhow::Result<Secrets> {
    match source {
        SecretSource::Text(secrets) => Ok(secrets.clone()),
        SecretSource::File(path) => read_path(path),
        // `load_credentials` handles `Insecure` itself, without calling this function.
        SecretSource::Environment | SecretSource::Insecure => match std::env::var(VARIABLE) {
            Ok(text) if !text.is_empty() => text.parse().context(VARIABLE),
            _ => Err(anyhow!(
                "secret: missing, so any client that reaches this host could take the VIPs; \
                 generate one with `kube-vip secret` and set it on all hosts in `secret`, \
                 `secretFile` or the variable {VARIABLE}, or set `insecurePeers: true`"
            )),
        },
    }
}

fn read_path(path: &Path) -> anyhow::Result<Secrets> {
    let shown = path.display();
    let bytes = read_file(path).with_context(|| {
        format!(
            "secretFile: failed to read {shown}; create it with `kube-vip secret {shown}` on \
             one host, then copy it to the others"
        )
    })?;
    String::from_utf8_lossy(&bytes).parse().with_context(|| format!("secretFile: {shown}"))
}

/// Keeps the keyring in sync with the secret's source until dropped.
pub(super) struct SecretWatcher {
    keyring: Option<Keyring>,
    /// A warning if other users can read the secret file.
    permission_warning: watch::Sender<Option<String>>,
    task: Option<JoinHandle<()>>,
}

impl SecretWatcher {
    /// Starts watching `source`, from which `protection` was loaded.
    pub(super) fn new(source: &SecretSource, protection: &Protection) -> Self {
        let keyring = protection.keyring().cloned();
        let mut watcher =
            Self { keyring, permission_warning: watch::Sender::default(), task: None };
        watcher.start_watching(source);
        watcher
    }

    /// Switches to a new source. Keeps the current secret if that cannot be read.
    pub(super) fn set_source(&mut self, source: &SecretSource) {
        if let Some(keyring) = &self.keyring {
            match read(source) {
                Ok(secrets) => replace_secrets(keyring, secrets),
                Err(error) => {
                    warn!("failed to reload the secret; keeping the current one: {error:#}");
                }
            }
        }
        self.start_watching(source);
    }

    /// A warning if other users can read the secret file.
    pub(super) fn exposure_warning(&self) -> Option<String> {
        self.permission_warning.borrow().clone()
    }

    /// Stops polling the previous source. If `source` is a file and this host uses a secret (`keyring`), it warns if
    /// other users can read the file, and starts polling it.
    fn start_watching(&mut self, source: &SecretSource) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.permission_warning.send_replace(None);

        if let SecretSource::File(path) = source
            && let Some(keyring) = &self.keyring
        {
            set_exposure_warning(&self.permission_warning, exposure(path));
            let watcher =
                watch_file(path.clone(), keyring.clone(), self.permission_warning.clone());
            self.task = Some(tokio::spawn(watcher));
        }
    }
}

impl Drop for SecretWatcher {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// Polls the secret file, and loads it into `keyring` once two reads in a row agree, because writes may not be atomic.
/// `permission_warning` gets the warning about the file's permissions.
async fn watch_file(
    path: PathBuf,
    keyring: Keyring,
    permission_warning: watch::Sender<Option<String>>,
) {
    let mut previous = None;
    let mut logged_error = None;
    loop {
        sleep(POLL_INTERVAL).await;

        // The read may block on a hung file system.
        let path = path.clone();
        let reader = spawn_blocking(move || {
            let secrets = read_path(&path).map_err(|error| format!("{error:#}"));
            (secrets, exposure(&path))
        });
        let Ok((current, warning)) = reader.await else { continue };
        set_exposure_warning(&permission_warning, warning);

        let is_stable = previous.as_ref() == Some(&current);
        if is_stable {
            match &current {
                Ok(secrets) => {
                    logged_error = None;
                    replace_secrets(&keyring, secrets.clone());
                }
                Err(error) if logged_error.as_ref() == Some(error) => {}
                Err(error) => {
                    warn!("failed to reload the secret; keeping the current one: {error}");
                    logged_error = Some(error.clone());
                }
            }
        }
        previous = Some(current);
    }
}

fn replace_secrets(keyring: &Keyring, secrets: Secrets) {
    let count = secrets.iter().count();
    let has_changed = keyring.set(secrets);
    if has_changed {
        match count {
            1 => info!("reloaded the secret; peers without it are rejected"),
            _ => info!("loaded two secrets for rotation; peers with either one are accepted"),
        }
    }
}

/// Stores the warning that other users can read the secret file, or clears it. A new warning is also logged.
fn set_exposure_warning(
    permission_warning: &watch::Sender<Option<String>>,
    warning: Option<String>,
) {
    permission_warning.send_if_modified(|current| {
        if *current == warning {
            return false;
        }

        if let Some(line) = &warning {
            warn!("{line}");
        }
        *current = warning;
        true
    });
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kube_vip_quorum::transport::Secret;

    use super::*;
    use crate::testing::TempDir;

    #[tokio::test(start_paused = true)]
    async fn a_changed_secret_is_reloaded_and_a_missing_one_is_ignored() {
        let dir = TempDir::new();
        let path = dir.path().join("secret");
        let [old, new] = [(); 2].map(|()| Secret::random().unwrap().text());
        fs::write(&path, &old).unwrap();
        let source = SecretSource::File(path.clone());
        let protection = load_credentials(&source).unwrap();
        let keyring = protection.keyring().unwrap().clone();
        let watcher = SecretWatcher::new(&source, &protection);
        assert!(watcher.exposure_warning().is_some(), "mode 0644 in /tmp");
        let both = format!("{new}\n{old}\n");
        for (text, counts) in
            [(&both, &both), (&String::new(), &both), (&"x".to_owned(), &both), (&new, &new)]
        {
            fs::write(&path, text).unwrap();
            let counts: Secrets = counts.parse().unwrap();
            let deadline = tokio::time::Instant::now() + 10 * POLL_INTERVAL;
            while keyring.secrets() != counts
                || tokio::time::Instant::now() + 5 * POLL_INTERVAL < deadline
            {
                assert!(tokio::time::Instant::now() < deadline, "{text}");
                sleep(POLL_INTERVAL / 4).await;
            }
        }
        fs::remove_file(&path).unwrap();
        sleep(5 * POLL_INTERVAL).await;
        assert_eq!(keyring.secrets(), new.parse().unwrap());
    }
}
