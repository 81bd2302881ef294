//! Services of type LoadBalancer, their backends and their statuses.

mod annotations;
mod backend;
mod name;
mod service;
mod settings;
mod status;

use std::sync::Arc;

/// A Kubernetes timestamp, with one-second resolution.
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_vip_base::CowMap;

pub use self::annotations::{Annotations, boolean};
pub use self::backend::Backend;
pub use self::name::Name;
pub use self::service::{Families, Port, Service};
pub use self::status::{Ingress, IngressPort, Wanted};

/// Services of type LoadBalancer by name.
pub type Services = CowMap<Name, Arc<Service>>;
