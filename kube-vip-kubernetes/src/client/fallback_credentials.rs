//! Retries forbidden requests with kubeadm's `super-admin.conf`, and provides a placeholder client.
//!
//! `admin.conf` has no RBAC permissions until kubeadm grants them, which many versions do through the VIP. But the
//! VIP only comes up once this host has written its Lease. `super-admin.conf`, on the first node, breaks this cycle.
//! It is used only for requests that `admin.conf` is denied.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use kube::Client;
use kube::client::{Body, DynBody};
use tower::{BoxError, Layer, Service};

use super::{Access, ConnectError};

type BoxedResponse = Response<Box<DynBody>>;
type Pending = Pin<Box<dyn Future<Output = Result<BoxedResponse, BoxError>> + Send>>;

/// Middleware that falls back to `super-admin.conf`, if this host has it.
#[derive(Clone)]
pub(super) struct FallbackLayer {
    access: Access,
    connect_timeout: Option<Duration>,
}

impl FallbackLayer {
    pub(super) fn new(access: Access, connect_timeout: Option<Duration>) -> Self {
        Self { access, connect_timeout }
    }

    /// Sends the request with the fallback credentials. `None` if that fails or is denied too.
    async fn retry(&self, request: Request<Body>) -> Option<BoxedResponse> {
        let client = self.access.with_super_admin(self.connect_timeout).await?;
        let response = client.send(request).await.ok()?;
        if [StatusCode::FORBIDDEN, StatusCode::UNAUTHORIZED].contains(&response.status()) {
            return None;
        }
        self.access.log_fallback();
        Some(response.map(|body| Box::new(body.map_err(BoxError::from)) as Box<DynBody>))
    }
}

impl<S> Layer<S> for FallbackLayer {
    type Service = FallbackService<S>;

    fn layer(&self, inner: S) -> FallbackService<S> {
        FallbackService { inner, fallback: self.clone() }
    }
}

/// Retries requests that get HTTP 403 with the fallback credentials.
pub(super) struct FallbackService<S> {
    inner: S,
    fallback: FallbackLayer,
}

impl<S> Service<Request<Body>> for FallbackService<S>
where
    S: Service<Request<Body>, Response = BoxedResponse, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = BoxedResponse;
    type Error = BoxError;
    type Future = Pending;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    /// Sends the request, and repeats it with the fallback credentials if it gets HTTP 403.
    fn call(&mut self, request: Request<Body>) -> Pending {
        let copy = copy(&request);
        let fallback = self.fallback.clone();
        let response = self.inner.call(request);

        Box::pin(async move {
            let response = response.await?;
            match copy {
                Some(copy) if response.status() == StatusCode::FORBIDDEN => {
                    Ok(fallback.retry(copy).await.unwrap_or(response))
                }
                _ => Ok(response),
            }
        })
    }
}

/// Clones a request; `None` if its body is a stream.
fn copy(request: &Request<Body>) -> Option<Request<Body>> {
    let mut copy = Request::new(request.body().try_clone()?);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// A client that fails every request with `error`.
pub(super) fn unconfigured_client(error: &ConnectError) -> Client {
    Client::new(Unconfigured(error.to_string()), "default")
}

struct Unconfigured(String);

/// No client configuration was found; a later attempt may find one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NotConfigured(String);

impl Service<Request<Body>> for Unconfigured {
    type Response = Response<Body>;
    type Error = NotConfigured;
    type Future = std::future::Ready<Result<Response<Body>, NotConfigured>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NotConfigured>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        std::future::ready(Err(NotConfigured(self.0.clone())))
    }
}
