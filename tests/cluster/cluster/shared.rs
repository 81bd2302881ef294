//! A cluster shared by these tests, because creating one takes a minute.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail};

use crate::rig::{ElectionMethod, Observations, Site};

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) site: Site,
    /// Client observations while the second and third nodes joined.
    pub(super) growth: Observations,
}

enum State {
    None,
    There(Box<Shared>),
    /// Creation failed, so later tests fail immediately instead of retrying for minutes.
    Failed,
}

static STATE: Mutex<State> = Mutex::new(State::None);

/// Runs a test on the cluster in its initial state: Lease election, with an agent on each node.
pub(super) fn on_cluster(test: impl FnOnce(&mut Shared) -> Result<()>) -> Result<()> {
    let mut state = STATE.lock().unwrap_or_else(PoisonError::into_inner);
    let there = match std::mem::replace(&mut *state, State::Failed) {
        State::None => None,
        // A failed test may have left the cluster in any state.
        State::There(mut shared) => shared.site.restore().is_ok().then_some(shared),
        State::Failed => bail!("cluster creation failed in another test"),
    };
    let mut shared = match there {
        Some(shared) => shared,
        None => Box::new(made().context("making a cluster")?),
    };
    let result = test(&mut shared);
    *state = State::There(shared);
    result
}

/// Runs a test that creates its own cluster. The shared one is dropped first, to free its resources.
pub(super) fn alone(test: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut state = STATE.lock().unwrap_or_else(PoisonError::into_inner);
    *state = State::None;
    test()
}

fn made() -> Result<Shared> {
    let mut site = Site::new()?;
    site.init(ElectionMethod::Lease)?;
    let clients = site.watch()?;
    for name in &NODES[1..] {
        site.join(name, ElectionMethod::Lease)?;
    }
    site.wait_ready(&NODES)?;
    let growth = clients.finish()?;
    site.remember()?;
    Ok(Shared { site, growth })
}
