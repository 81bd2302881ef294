//! Counts API requests by verb, resource and status.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Method, Request, Response, StatusCode, Uri};
use parking_lot::{Mutex, MutexGuard};
use tower::{Layer, Service};

/// A kind of request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    /// The RBAC verb: `get`, `list`, `watch`, `create`, `update`, `patch` or `delete`.
    pub verb: &'static str,
    /// The resource, such as `leases` or `nodes/status`, or a non-resource path, such as `/version`.
    pub resource: String,
    /// The HTTP status; `None` if there was no response.
    pub status: Option<u16>,
}

/// The request counters of a process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Requests(Arc<Mutex<BTreeMap<Kind, u64>>>);

impl Requests {
    pub fn counts(&self) -> BTreeMap<Kind, u64> {
        self.lock().clone()
    }

    /// Whether the API server has ever answered a request with success.
    pub fn has_succeeded(&self) -> bool {
        self.lock().keys().any(|kind| matches!(kind.status, Some(200..300)))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Kind, u64>> {
        self.0.lock()
    }
}

impl Kind {
    /// Derives the RBAC verb and resource from a request's method and path.
    pub(crate) fn of(method: &Method, uri: &Uri) -> Self {
        let path = uri.path().trim_matches('/');
        let segments: Vec<&str> = path.split('/').collect();

        let (resource, names_one_object) = match resource_segments(&segments) {
            // A path that is no API resource, such as `/version`, stands for itself.
            [] => (uri.path().to_owned(), true),
            [resource] => ((*resource).to_owned(), false),
            [resource, _name] => ((*resource).to_owned(), true),
            [resource, _name, subresource, ..] => (format!("{resource}/{subresource}"), true),
        };

        let verb = match *method {
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ if has_watch_parameter(uri) => "watch",
            _ if names_one_object => "get",
            _ => "list",
        };
        Self { verb, resource, status: None }
    }
}

/// Strips the API group, version and namespace from the segments of a path, which leaves
/// `RESOURCE[/NAME[/SUBRESOURCE]]`. Empty if the path is not below `/api` or `/apis`.
fn resource_segments<'a>(path: &'a [&'a str]) -> &'a [&'a str] {
    let after_version = match path {
        ["api", _version, rest @ ..] => rest,
        ["apis", _group, _version, rest @ ..] => rest,
        _ => return &[],
    };

    match after_version {
        // If nothing follows, the Namespace itself is the requested object.
        ["namespaces", _namespace, rest @ ..] if !rest.is_empty() => rest,
        _ => after_version,
    }
}

fn has_watch_parameter(uri: &Uri) -> bool {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    parameters.any(|parameter| matches!(parameter, "watch=true" | "watch=1"))
}

impl<S> Layer<S> for Requests {
    type Service = Counted<S>;

    fn layer(&self, inner: S) -> Counted<S> {
        Counted { inner, requests: self.clone() }
    }
}

/// Middleware that counts requests.
#[derive(Clone, Debug)]
pub struct Counted<S> {
    inner: S,
    requests: Requests,
}

impl<S, A, B> Service<Request<A>> for Counted<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let kind = Kind::of(request.method(), request.uri());
        let mut in_flight = InFlight { kind, requests: self.requests.clone() };
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await;
            in_flight.on_response(response.as_ref().ok().map(Response::status));
            response
        })
    }
}

/// Counts its request when dropped, so that cancelled requests count too.
struct InFlight {
    kind: Kind,
    requests: Requests,
}

impl InFlight {
    fn on_response(&mut self, status: Option<StatusCode>) {
        self.kind.status = status.map(|status| status.as_u16());
    }
}

impl Drop for InFlight {
    /// Adds this request to the counter for its kind. Doing so on drop also counts cancelled requests.
    fn drop(&mut self) {
        *self.requests.lock().entry(self.kind.clone()).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_named_as_in_rbac_rules() {
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        for (method, uri, verb, resource) in [
            (Method::GET, &*format!("{lease}/plndr-cp-lock"), "get", "leases"),
            (Method::PUT, &*format!("{lease}/plndr-cp-lock?"), "update", "leases"),
            (Method::POST, lease, "create", "leases"),
            (Method::GET, &*format!("{lease}?watch=true&timeoutSeconds=290"), "watch", "leases"),
            (Method::GET, "/api/v1/nodes?&labelSelector=a%3Dwatch", "list", "nodes"),
            (Method::PATCH, "/api/v1/nodes/n1", "patch", "nodes"),
            (Method::PATCH, "/api/v1/nodes/n1/status", "patch", "nodes/status"),
            (Method::GET, "/api/v1/namespaces/kube-system", "get", "namespaces"),
            (Method::DELETE, "/api/v1/namespaces/a/pods/b", "delete", "pods"),
            (Method::GET, "/version", "get", "/version"),
        ] {
            let kind = Kind::of(&method, &uri.parse().unwrap());
            assert_eq!((kind.verb, &*kind.resource), (verb, resource), "{method} {uri}");
        }
    }

    #[test]
    fn cancelled_requests_are_counted() {
        let requests = Requests::default();
        let kind = Kind { verb: "get", resource: "leases".to_owned(), status: None };
        drop(InFlight { kind: kind.clone(), requests: requests.clone() });
        drop(InFlight { kind: kind.clone(), requests: requests.clone() });
        assert_eq!(requests.counts(), [(kind, 2)].into());
    }
}
