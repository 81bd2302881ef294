//! Limits API response sizes. A list page is held in memory, and any tenant can create large objects.

use std::pin::Pin;
use std::task::{Context, Poll};

use http::{Request, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kube::client::{Body, DynBody};
use tower::{BoxError, Layer, Service};

/// A page of typical objects is about 1 MB.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

type BoxedResponse = Response<Box<DynBody>>;

#[derive(Debug, thiserror::Error)]
#[error("response larger than 64 MiB; retrying with a smaller page size")]
pub(crate) struct ResponseTooLarge;

impl ResponseTooLarge {
    pub(crate) fn has_caused(error: &impl std::error::Error) -> bool {
        let mut causes = std::iter::successors(error.source(), |cause| cause.source());
        causes.any(<dyn std::error::Error>::is::<Self>)
    }
}

/// Limits the size of all responses except watches, which are unbounded streams.
pub(super) struct ResponseLimitLayer;

impl<S> Layer<S> for ResponseLimitLayer {
    type Service = ResponseLimit<S>;

    fn layer(&self, inner: S) -> ResponseLimit<S> {
        ResponseLimit(inner)
    }
}

pub(super) struct ResponseLimit<S>(S);

impl<S> Service<Request<Body>> for ResponseLimit<S>
where
    S: Service<Request<Body>, Response = BoxedResponse, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = BoxedResponse;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<BoxedResponse, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context)
    }

    /// Sends the request, and limits the size of its response unless it is a watch.
    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_watch = super::is_watch(request.uri());
        let response = self.0.call(request);
        Box::pin(async move {
            let response = response.await?;
            Ok(if is_watch {
                response
            } else {
                response.map(|body| bounded(body, MAX_RESPONSE_BYTES))
            })
        })
    }
}

/// Wraps `body` so that reading more than `max_bytes` fails with [`ResponseTooLarge`].
fn bounded(body: Box<DynBody>, max_bytes: usize) -> Box<DynBody> {
    let limited = Limited::new(body, max_bytes).map_err(|error: BoxError| {
        if error.is::<LengthLimitError>() { ResponseTooLarge.into() } else { error }
    });
    Box::new(limited)
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn an_oversized_response_is_not_read() {
        let body = || Box::new(Full::from("12345").map_err(BoxError::from)) as Box<DynBody>;
        let read = bounded(body(), 5).collect().await.unwrap();
        assert_eq!(read.to_bytes(), "12345");
        let error = bounded(body(), 4).collect().await.unwrap_err();
        assert!(error.is::<ResponseTooLarge>(), "{error}");
    }
}
