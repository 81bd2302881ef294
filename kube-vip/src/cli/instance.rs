//! The `--instance` flag, which selects an agent on this host.

use std::path::Path;

use crate::{instance, status};

const DEFAULT_INSTANCE: &str = "default";

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Instance {
    /// Instance name (`instance` in the configuration) [default: the only running one, or `default`]
    #[arg(long = "instance", value_name = "NAME", global = true)]
    name: Option<String>,
}

impl Instance {
    /// The agent instance that a command addresses: the one given with `--instance`, else this container's own, else
    /// the only running one, else the default.
    pub(super) fn name(&self, dir: &Path) -> String {
        if let Some(name) = &self.name {
            return name.clone();
        }

        // With `kubectl exec`, the Pod's own agent is meant.
        let running = status::instances(dir);
        let own = std::env::var("instance_name").map(|name| instance::file_name(&name));
        match own {
            Ok(own) if running.contains(&own) => own,
            _ => sole_or_default(running),
        }
    }

    /// The named instance, else all running ones.
    pub(super) fn names(&self, dir: &Path) -> Vec<String> {
        if let Some(name) = &self.name {
            return vec![name.clone()];
        }

        let running = status::instances(dir);
        if running.is_empty() { vec![DEFAULT_INSTANCE.to_owned()] } else { running }
    }

    /// The named or default instance, whether or not it is running.
    pub(super) fn name_or_default(&self) -> &str {
        self.name.as_deref().unwrap_or(DEFAULT_INSTANCE)
    }
}

/// Picks the only running instance, else the default. If that is not running, the later error lists the others.
fn sole_or_default(mut running: Vec<String>) -> String {
    match running.len() {
        1 => running.remove(0),
        _ => DEFAULT_INSTANCE.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_agent_needs_no_name() {
        let only =
            |running: &[&str]| sole_or_default(running.iter().map(|it| (*it).to_owned()).collect());
        assert_eq!(only(&["control-plane"]), "control-plane");
        assert_eq!(only(&["control-plane", "default"]), "default");
        assert_eq!(only(&["control-plane", "services"]), "default");
        assert_eq!(only(&[]), "default");
    }
}
