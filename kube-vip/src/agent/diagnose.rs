//! Runs `doctor` for the running agent, or for a configuration that is not installed yet.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::sync::Mutex;

use super::kubernetes::api;
use super::state::State;
use super::{check_file, status};
use crate::config::Config;
use crate::doctor::{Running, Subject, examine};
use crate::preflight::use_primary_names;
use crate::publish::{Finding, Topic};
use crate::settings::Manager;
use crate::source::{kubernetes, links};

pub(super) async fn running(state: &Mutex<State>) -> Vec<Finding> {
    let subject = {
        let state = state.lock().await;
        let owned = state.desired.dataplane.vips.iter().filter(|(_, vip)| vip.grant.is_some());
        Subject {
            config: Arc::clone(&state.config),
            links: state.view.links.clone(),
            kubernetes: state
                .cluster
                .as_ref()
                .map(|it| (it.manager.clone(), api::access(&it.manager))),
            running: Some(Running {
                owned: owned.map(|(address, _)| *address).collect(),
                uplinks: status::uplinks(&state),
                ports: state.view.ports.clone(),
            }),
        }
    };
    let mut found = examine(subject).await;
    // The data plane intercepts answers to the address probes, so the status is read after them.
    found.extend(status::findings(&*state.lock().await));
    Finding::rank(found)
}

pub(crate) async fn file(mut config: Config) -> Result<Vec<Finding>> {
    let refusal = check_file(config.clone()).await.err();
    let mut found = Vec::from_iter(refusal.map(|error| {
        Topic::Configuration.error(format!("{error:#}"), "correct the file or the host")
    }));
    if config.election.witness().is_none() {
        let links = links::snapshot().await.context("failed to list network interfaces")?;
        use_primary_names(&mut config, &links);
        found.extend(
            examine(Subject { config: Arc::new(config), links, kubernetes: None, running: None })
                .await,
        );
    }
    Ok(found)
}

pub(crate) async fn manager(manager: Manager) -> Result<Vec<Finding>> {
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let (config, access) = (kubernetes::preview(&manager, &links).await?, api::access(&manager));
    Ok(examine(Subject {
        config: Arc::new(config),
        links,
        kubernetes: Some((manager, access)),
        running: None,
    })
    .await)
}
