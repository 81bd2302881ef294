//! The first programs of a host: they serve plain packets over IPv4, which is what most are. The kernel needs a
//! third of the time to look at them, and does so while the agent still asks what there is to serve. The
//! [whole](super::whole) ones take their place.

use std::fs::rename;

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::debug;

use super::attach::chain;
use super::object::Object;
use super::pins::Pins;
use crate::config::Limits;

/// Programs that the kernel is looking at.
pub struct First {
    pins: Pins,
    limits: Limits,
    task: JoinHandle<Option<Object>>,
}

/// Programs that nobody has put in place yet.
pub struct Begun {
    pins: Pins,
    limits: Limits,
    object: Object,
}

impl First {
    /// Begins with maps of the likely sizes; not where an earlier agent has left programs, nor where nothing can
    /// take their place later. Nobody else may begin with the same instance.
    pub fn begin(instance: &str, limits: &Limits) -> Option<Self> {
        let pins = Pins::of(instance).filter(|pins| are_wanted() && pins.close_to_others().is_ok());
        let pins = pins.filter(|pins| !pins.anything())?.next().ok()?;
        let limits = Limits { ipv6: false, ..limits.clone() };
        let (of, maps) = (limits.clone(), pins.clone());
        let task = spawn_blocking(move || load(&of, &maps));
        Some(Self { pins, limits, task })
    }

    /// Begins anew where the maps have to be of other sizes than was likely: it takes less time than the whole
    /// programs would.
    #[must_use]
    pub fn resize(self, limits: &Limits) -> Self {
        let limits = Limits { ipv6: false, ..limits.clone() };
        if limits == self.limits {
            return self;
        }
        let Self { pins, task: before, .. } = self;
        let (of, maps, runtime) = (limits.clone(), pins.clone(), Handle::current());
        let task = spawn_blocking(move || {
            drop(runtime.block_on(before));
            maps.empty().inspect_err(|error| debug!("no first programs: {error}")).ok()?;
            load(&of, &maps)
        });
        Self { pins, limits, task }
    }

    /// Waits for them. Who loads the whole ones instead is told what is wrong.
    pub async fn finish(self) -> Option<Begun> {
        let Self { pins, limits, task } = self;
        let object = task.await.ok()??;
        Some(Begun { pins, limits, object })
    }

    /// Takes them out of the kernel.
    pub async fn discard(self) {
        let pins = self.pins.clone();
        let _ = self.task.await;
        // Nothing else is there: it is the agent's first start.
        let _ = pins.remove();
    }
}

/// The variable is for tests, which start agents by the thousand and would have the kernel look at both kinds.
fn are_wanted() -> bool {
    std::env::var_os("KUBE_VIP_FIRST_PROGRAMS").is_none_or(|wanted| wanted != "no")
}

fn load(limits: &Limits, pins: &Pins) -> Option<Object> {
    let loaded = Object::load_first(limits, pins.maps());
    loaded.inspect_err(|error| debug!("no first programs: {}", chain(error))).ok()
}

impl Begun {
    /// Makes them those of an agent, where they have the right sizes.
    pub(super) fn put_in_place(self, pins: &Pins, limits: &Limits) -> Option<Object> {
        let fits = self.limits == Limits { ipv6: false, ..limits.clone() };
        (fits && rename(self.pins.maps(), pins.maps()).is_ok()).then_some(self.object)
    }
}
