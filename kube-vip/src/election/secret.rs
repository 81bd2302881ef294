//! The secret that hosts share: where it is, who else can read it, and that it may become another one
//! while the agent runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kube_vip_quorum::transport::{Keyring, Protection, Secrets};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::SecretSource;
use crate::host::secret_file::exposure;
use crate::text::read_file;

/// Names the secret, where the file does not.
const VARIABLE: &str = "vip_secret";

/// Between two looks at the secret's file. What two looks in a row agree on counts: a file is not
/// written in one go.
const LOOK: Duration = Duration::from_secs(1);

/// What protects the hosts' talk.
///
/// # Errors
/// There is no secret, or none that is one.
pub(super) fn protection(source: &SecretSource) -> anyhow::Result<Protection> {
    match source {
        SecretSource::Insecure => Ok(Protection::Insecure),
        source => Ok(Protection::Secret(read(source)?.into())),
    }
}

fn read(source: &SecretSource) -> anyhow::Result<Secrets> {
    match source {
        SecretSource::Text(secrets) => Ok(secrets.clone()),
        SecretSource::File(path) => read_path(path),
        SecretSource::Environment | SecretSource::Insecure => match std::env::var(VARIABLE) {
            Ok(text) if !text.is_empty() => text.parse().context(VARIABLE),
            _ => Err(anyhow!(
                "secret: missing, so anybody who reaches this host could take the VIPs; write what \
                 `kube-vip secret` prints under `secret` (or in a file under `secretFile`, or in \
                 the variable {VARIABLE}), the same on all hosts, or `insecurePeers: true`"
            )),
        },
    }
}

fn read_path(path: &Path) -> anyhow::Result<Secrets> {
    let shown = path.display();
    let bytes = read_file(path).with_context(|| {
        format!(
            "secretFile: {shown} cannot be read; `kube-vip secret {shown}` on one host makes it, then \
             copy it to the others"
        )
    })?;
    String::from_utf8_lossy(&bytes).parse().with_context(|| format!("secretFile: {shown}"))
}

/// Goes by what the source says for as long as it is there.
pub(super) struct Follower {
    keyring: Option<Keyring>,
    /// Who else can read the secret.
    exposed: watch::Sender<Option<String>>,
    task: Option<JoinHandle<()>>,
}

impl Follower {
    /// Follows where what protects the hosts' talk was read from.
    pub(super) fn new(source: &SecretSource, protection: &Protection) -> Self {
        let keyring = protection.keyring().cloned();
        let mut follower = Self { keyring, exposed: watch::Sender::default(), task: None };
        follower.look_at(source);
        follower
    }

    /// The secret is here from now on. Where it cannot be read the last one counts.
    pub(super) fn take_up(&mut self, source: &SecretSource) {
        if let Some(keyring) = &self.keyring {
            match read(source) {
                Ok(secrets) => exchange(keyring, secrets),
                Err(error) => warn!("the secret stays what it was: {error:#}"),
            }
        }
        self.look_at(source);
    }

    /// A note, where others on this host can read the secret.
    pub(super) fn exposed(&self) -> Option<String> {
        self.exposed.borrow().clone()
    }

    fn look_at(&mut self, source: &SecretSource) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.exposed.send_replace(None);
        if let (SecretSource::File(path), Some(keyring)) = (source, &self.keyring) {
            note(&self.exposed, exposure(path));
            let (path, keyring, exposed) = (path.clone(), keyring.clone(), self.exposed.clone());
            self.task = Some(tokio::spawn(follow(path, keyring, exposed)));
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

async fn follow(path: PathBuf, keyring: Keyring, exposed: watch::Sender<Option<String>>) {
    let (mut before, mut told) = (None, None);
    loop {
        sleep(LOOK).await;
        let place = path.clone();
        // It may be on a file system that hangs.
        let look = spawn_blocking(move || {
            let secrets = read_path(&place).map_err(|error| format!("{error:#}"));
            (secrets, exposure(&place))
        });
        let Ok((now, open)) = look.await else { continue };
        note(&exposed, open);
        let agree = before.as_ref() == Some(&now);
        match &now {
            Ok(secrets) if agree => {
                told = None;
                exchange(&keyring, secrets.clone());
            }
            Err(error) if agree && told.as_ref() != Some(error) => {
                warn!("the secret stays what it was: {error}");
                told = Some(error.clone());
            }
            _ => {}
        }
        before = Some(now);
    }
}

fn exchange(keyring: &Keyring, secrets: Secrets) {
    let count = secrets.iter().count();
    if keyring.set(secrets) {
        match count {
            1 => info!("the secret is another one: hosts that do not know it take no part"),
            _ => info!("there are two secrets: hosts that know one of them take part"),
        }
    }
}

fn note(exposed: &watch::Sender<Option<String>>, now: Option<String>) {
    exposed.send_if_modified(|known| {
        let changed = *known != now;
        if let (true, Some(line)) = (changed, &now) {
            warn!("{line}");
        }
        *known = now;
        changed
    });
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kube_vip_quorum::transport::Secret;

    use super::*;
    use crate::testing::TempDir;

    #[tokio::test(start_paused = true)]
    async fn another_secret_counts_without_a_restart_and_no_secret_changes_nothing() {
        let dir = TempDir::new();
        let path = dir.path().join("secret");
        let [old, new] = [(); 2].map(|()| Secret::random().unwrap().text());
        fs::write(&path, &old).unwrap();
        let source = SecretSource::File(path.clone());
        let protection = protection(&source).unwrap();
        let keyring = protection.keyring().unwrap().clone();
        let follower = Follower::new(&source, &protection);
        assert!(follower.exposed().is_some(), "mode 0644 in /tmp");
        let both = format!("{new}\n{old}\n");
        for (text, counts) in
            [(&both, &both), (&String::new(), &both), (&"x".to_owned(), &both), (&new, &new)]
        {
            fs::write(&path, text).unwrap();
            let counts: Secrets = counts.parse().unwrap();
            let deadline = tokio::time::Instant::now() + 10 * LOOK;
            while keyring.secrets() != counts || tokio::time::Instant::now() + 5 * LOOK < deadline {
                assert!(tokio::time::Instant::now() < deadline, "{text}");
                sleep(LOOK / 4).await;
            }
        }
        fs::remove_file(&path).unwrap();
        sleep(5 * LOOK).await;
        assert_eq!(keyring.secrets(), new.parse().unwrap());
    }
}
