//! Parses Lease names and selects their namespace.

use crate::services::Name;

/// A Lease's namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseName {
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid Lease name {0:?}: expected `name` or `namespace/name`")]
pub struct NameError(String);

impl LeaseName {
    /// The default name of a per-Service Lease.
    pub fn of_service(service: &Name) -> Self {
        let Name { namespace, name } = service;
        Self { namespace: namespace.to_string(), name: format!("kubevip-{name}") }
    }

    /// Parses `namespace/name` or `name`. The namespace defaults to the Pod's (`pod`), then to `configured`.
    ///
    /// # Errors
    ///
    /// A part is empty, or there are more than two.
    pub fn new(name: &str, pod: Option<&str>, configured: &str) -> Result<Self, NameError> {
        let pod = pod.map(str::trim).filter(|namespace| !namespace.is_empty());
        let default_namespace = pod.unwrap_or(configured);
        let (namespace, lease) = name.split_once('/').unwrap_or((default_namespace, name));

        if namespace.is_empty() || lease.is_empty() || lease.contains('/') {
            return Err(NameError(name.to_owned()));
        }
        Ok(Self { namespace: namespace.to_owned(), name: lease.to_owned() })
    }
}

impl std::fmt::Display for LeaseName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_namespace_is_the_named_one_or_the_pods_or_the_configured_one() {
        let cases = [
            ("lan/vip", Some("kube-system"), "lan/vip"),
            ("vip", Some("pods\n"), "pods/vip"),
            ("vip", Some(""), "configured/vip"),
            ("vip", None, "configured/vip"),
        ];
        for (name, pod, expected) in cases {
            assert_eq!(LeaseName::new(name, pod, "configured").unwrap().to_string(), expected);
        }
        for name in ["", "/", "a/", "/b", "a/b/c"] {
            let error = LeaseName::new(name, None, "configured").unwrap_err().to_string();
            assert!(error.starts_with(&format!("invalid Lease name {name:?}")), "{error}");
        }
    }
}
