//! Who is asked when this host may not do something yet, and when there is nobody to ask.
//!
//! kubeadm's administrator has no rights until kubeadm has given them to him, and in many versions it does
//! that by way of the virtual IP: this host would have to write its Lease first. The first node has the
//! credentials of somebody who may. They are used for what the administrator is refused, and for nothing else.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use kube::Client;
use kube::client::{Body, DynBody};
use tower::{BoxError, Layer, Service};

use super::{Access, ConnectError};

type Answer = Response<Box<DynBody>>;
type Pending = Pin<Box<dyn Future<Output = Result<Answer, BoxError>> + Send>>;

/// Whoever has all rights, if this host has his credentials.
#[derive(Clone)]
pub(super) struct Deputy {
    access: Access,
    connect_timeout: Option<Duration>,
}

impl Deputy {
    pub(super) fn new(access: Access, connect_timeout: Option<Duration>) -> Self {
        Self { access, connect_timeout }
    }

    /// Asks for this host; nothing where he cannot be asked, or is refused too.
    async fn ask(&self, request: Request<Body>) -> Option<Answer> {
        let client = self.access.with_all_rights(self.connect_timeout).await?;
        let answer = client.send(request).await.ok()?;
        if [StatusCode::FORBIDDEN, StatusCode::UNAUTHORIZED].contains(&answer.status()) {
            return None;
        }
        self.access.deputized();
        Some(answer.map(|body| Box::new(body.map_err(BoxError::from)) as Box<DynBody>))
    }
}

impl<S> Layer<S> for Deputy {
    type Service = Deputized<S>;

    fn layer(&self, inner: S) -> Deputized<S> {
        Deputized { inner, deputy: self.clone() }
    }
}

/// A client's way to the API server, with somebody beside it who is asked for what was refused.
pub(super) struct Deputized<S> {
    inner: S,
    deputy: Deputy,
}

impl<S> Service<Request<Body>> for Deputized<S>
where
    S: Service<Request<Body>, Response = Answer, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = Answer;
    type Error = BoxError;
    type Future = Pending;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Pending {
        let (same, deputy) = (copy(&request), self.deputy.clone());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let answer = answer.await?;
            let Some(same) = same.filter(|_| answer.status() == StatusCode::FORBIDDEN) else {
                return Ok(answer);
            };
            Ok(deputy.ask(same).await.unwrap_or(answer))
        })
    }
}

/// The same request again, where its body is at hand.
fn copy(request: &Request<Body>) -> Option<Request<Body>> {
    let mut same = Request::new(request.body().try_clone()?);
    *same.method_mut() = request.method().clone();
    *same.uri_mut() = request.uri().clone();
    *same.headers_mut() = request.headers().clone();
    Some(same)
}

/// A client for whom there is no way to an API server.
pub(super) fn nobody(error: &ConnectError) -> Client {
    Client::new(Nobody(error.to_string()), "default")
}

struct Nobody(String);

/// There is no way to an API server yet; it may be looked for again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoWayYet(String);

impl Service<Request<Body>> for Nobody {
    type Response = Response<Body>;
    type Error = NoWayYet;
    type Future = std::future::Ready<Result<Response<Body>, NoWayYet>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NoWayYet>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        std::future::ready(Err(NoWayYet(self.0.clone())))
    }
}
