//! A response stream that ends with a gRPC status when it is interrupted.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response, header};

/// Ends `response` with the status of `interruption`, or with `Unavailable` if its body fails, after
/// which etcd's clients resume. A JSON stream is cut off instead.
pub(super) fn until(
    response: Response<Body>,
    interruption: BoxFuture<'static, Status>,
) -> Response<Body> {
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_grpc = kind.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
    response.map(|body| {
        Body::new(Interruptible {
            body,
            interruption,
            is_grpc,
        })
    })
}

struct Interruptible {
    body: Body,
    interruption: BoxFuture<'static, Status>,
    is_grpc: bool,
}

impl hyper::body::Body for Interruptible {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.body.is_end_stream() {
            return Poll::Ready(None);
        }
        let status = match self.interruption.as_mut().poll(context) {
            Poll::Ready(status) => status,
            Poll::Pending => match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Err(_)) => Status::unavailable("skein: the server's response broke off"),
                frame => return Poll::Ready(frame),
            },
        };
        self.body = Body::empty();
        if !self.is_grpc {
            return Poll::Ready(Some(Err(status)));
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
