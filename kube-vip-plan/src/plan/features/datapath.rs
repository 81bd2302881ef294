//! Reads the annotation by which a Service asks for a stricter [delivery](crate::plan::delivery).

use std::collections::BTreeMap;
use std::sync::Arc;

use kube_vip_config::settings::Datapath;
use kube_vip_types::services::{Name, Service};

use super::annotation::parse;
use super::{Feature, Inputs, warn};
use crate::config::Config;
use crate::plan::delivery::RequestedDatapaths;

const ANNOTATION: &str = "datapath";
const EXPECTED: &str = "auto or netfilter, because only vip_datapath can choose fast";

pub(super) struct Planner;

impl Feature for Planner {
    fn is_requested(&self, service: &Service) -> bool {
        service.annotations.get(ANNOTATION).is_some()
    }

    /// Stores in `config` the datapath that each of the `requested` Services asks for in its annotation. An invalid
    /// value becomes a warning on the Service.
    fn configure(&self, requested: &[(&Name, &Service)], _: Inputs<'_>, config: &mut Config) {
        let read =
            |text: &str| Datapath::parse(text).filter(|datapath| *datapath != Datapath::Fast);

        let mut requests = BTreeMap::new();
        for &(name, service) in requested {
            match parse(service, ANNOTATION, EXPECTED, read) {
                Ok(Some(datapath)) => {
                    requests.insert(name.to_string(), datapath);
                }
                Ok(None) => {}
                Err(warning) => warn(config, name, warning),
            }
        }

        Arc::make_mut(&mut config.features).data.set(RequestedDatapaths(Arc::new(requests)));
    }
}
