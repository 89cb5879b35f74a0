//! A streaming gRPC call in process, whose messages are not copied.
//!
//! tonic's client would copy a large event once for each watcher, and keep that buffer for as long
//! as the stream is open.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Version};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use rpc::InProcess;
use tonic::body::Body;
use tonic::{Code, Request, Status};

/// A compression flag and a length.
const PREFIX_BYTES: usize = 5;

/// The responses of a call.
pub(super) struct Messages {
    body: Body,
    received: VecDeque<Bytes>,
}

impl Messages {
    /// Starts a call with encoded requests.
    pub(super) async fn call(
        services: &InProcess,
        path: PathAndQuery,
        request: Request<impl Stream<Item = Bytes> + Send + 'static>,
    ) -> Result<Self, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let frames = requests.map(|message| {
            let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
            let framed = [&[0][..], &length.to_be_bytes(), &message].concat();
            Ok::<_, Status>(Frame::data(Bytes::from(framed)))
        });
        let mut call = http::Request::new(Body::new(StreamBody::new(frames)));
        (*call.method_mut(), *call.version_mut()) = (Method::POST, Version::HTTP_2);
        (*call.uri_mut(), *call.extensions_mut()) = (path.into(), extensions);
        *call.headers_mut() = metadata.into_headers();
        let grpc = HeaderValue::from_static("application/grpc");
        call.headers_mut().insert(CONTENT_TYPE, grpc);
        let (head, body) = services.0.handle(call).await.into_parts();
        let received = VecDeque::new();
        error_in(&head.headers).map_or(Ok(Self { body, received }), Err)
    }

    /// The parts of the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Result<Vec<Bytes>, Status>> {
        loop {
            if let Some(message) = self.take_message() {
                return Some(Ok(message));
            }
            match self.body.frame().await?.map(Frame::into_data) {
                Ok(Ok(data)) => self.received.push_back(data),
                Ok(Err(end)) => return error_in(end.trailers_ref()?).map(Err),
                Err(status) => return Some(Err(status)),
            }
        }
    }

    fn take_message(&mut self) -> Option<Vec<Bytes>> {
        let digits = self.received.iter().flatten().take(PREFIX_BYTES).skip(1);
        let length = digits.fold(0, |length, byte| length << 8 | usize::from(*byte));
        if self.received.iter().map(Bytes::len).sum::<usize>() < PREFIX_BYTES + length {
            return None;
        }
        self.take(PREFIX_BYTES);
        Some(self.take(length))
    }

    fn take(&mut self, mut bytes: usize) -> Vec<Bytes> {
        let mut parts = Vec::new();
        while let Some(first) = self.received.front_mut().filter(|_| bytes > 0) {
            let part = first.split_to(bytes.min(first.len()));
            bytes -= part.len();
            parts.push(part);
            self.received.pop_front_if(|it| it.is_empty());
        }
        parts
    }
}

fn error_in(headers: &http::HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|it| it.code() != Code::Ok)
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn messages_do_not_depend_on_the_frames(
            sent in vec(vec(any::<u8>(), 0..300), 0..5),
            frame_bytes in 1..400_usize,
        ) {
            let framed = |it: &Vec<u8>| [&[0][..], &(it.len() as u32).to_be_bytes(), it].concat();
            let bytes = Vec::from_iter(sent.iter().flat_map(framed));
            let frames = bytes.chunks(frame_bytes).map(Bytes::copy_from_slice);
            let frames = Vec::from_iter(frames.map(|it| Ok::<_, Status>(Frame::data(it))));
            let mut messages = Messages {
                body: Body::new(StreamBody::new(stream::iter(frames))),
                received: VecDeque::new(),
            };
            let received = std::iter::from_fn(|| messages.next().now_or_never().unwrap());
            prop_assert_eq!(Vec::from_iter(received.map(|it| it.unwrap().concat())), sent);
        }
    }
}
