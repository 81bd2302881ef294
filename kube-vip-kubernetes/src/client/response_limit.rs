//! How long answers may be: who reads a list has all of a page in memory, and anybody may have written long objects.

use std::pin::Pin;
use std::task::{Context, Poll};

use http::{Request, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kube::client::{Body, DynBody};
use tower::{BoxError, Layer, Service};

/// The longest answer that is read. A page of usual objects has a megabyte.
const MOST: usize = 64 << 20;

type Answer = Response<Box<DynBody>>;

/// There is more in an answer than is read.
#[derive(Debug, thiserror::Error)]
#[error("an answer of more than 64 MiB; shorter ones are asked for now")]
pub(crate) struct TooLong;

/// Bounds all answers but those of watches, which never end.
pub(super) struct Bounded;

impl<S> Layer<S> for Bounded {
    type Service = BoundedService<S>;

    fn layer(&self, inner: S) -> BoundedService<S> {
        BoundedService(inner)
    }
}

pub(super) struct BoundedService<S>(S);

impl<S> Service<Request<Body>> for BoundedService<S>
where
    S: Service<Request<Body>, Response = Answer, Error = BoxError>,
    S::Future: Send + 'static,
{
    type Response = Answer;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Answer, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let watches = super::is_watch(request.uri());
        let answer = self.0.call(request);
        Box::pin(async move {
            let answer = answer.await?;
            Ok(if watches { answer } else { answer.map(|body| bounded(body, MOST)) })
        })
    }
}

fn bounded(body: Box<DynBody>, most: usize) -> Box<DynBody> {
    let say = |error: BoxError| match error.is::<LengthLimitError>() {
        true => TooLong.into(),
        false => error,
    };
    Box::new(Limited::new(body, most).map_err(say))
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn what_is_too_long_is_not_read() {
        let body = || Box::new(Full::from("12345").map_err(BoxError::from)) as Box<DynBody>;
        let read = bounded(body(), 5).collect().await.unwrap();
        assert_eq!(read.to_bytes(), "12345");
        let error = bounded(body(), 4).collect().await.unwrap_err();
        assert!(error.is::<TooLong>(), "{error}");
    }
}
