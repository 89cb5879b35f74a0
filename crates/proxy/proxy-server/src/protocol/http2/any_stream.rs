//! A stream of HTTP/2 or HTTP/3, which carry the same messages.
//!
//! An enum rather than a trait, so that the pipeline is compiled once for both.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use http_head::HeaderList;
use http2_proto::{FieldWriter, Reason, StreamError};

/// Its methods are those of [`http2_proto::Stream`].
#[derive(Debug, Clone)]
pub(crate) enum AnyStream {
    Http2(http2_proto::Stream),
    Http3(proxy_http3::Stream),
}

macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)*) => {$(
        #[inline]
        pub(crate) fn $name(&self, $($argument: $type),*) $(-> $output)? {
            match self {
                Self::Http2(stream) => stream.$name($($argument),*),
                Self::Http3(stream) => stream.$name($($argument),*),
            }
        }
    )*};
}

type Result<T> = std::result::Result<T, StreamError>;

impl AnyStream {
    delegate! {
        fn poll_data(cx: &Context<'_>) -> Poll<Result<Option<Bytes>>>;
        fn try_data() -> Poll<Result<Option<Bytes>>>;
        fn take_trailers() -> Option<HeaderList>;
        fn is_end_stream() -> bool;
        fn send_response(
            status: StatusCode,
            end_stream: bool,
            write: impl FnOnce(&mut FieldWriter<'_>)
        ) -> Result<()>;
        fn poll_send(cx: &Context<'_>, data: &[u8], end_stream: bool) -> Poll<Result<usize>>;
        fn finish(trailers: Option<HeaderList>) -> Result<()>;
        fn reset(reason: Reason);
        fn error() -> Option<StreamError>;
        fn poll_error(cx: &Context<'_>) -> Poll<StreamError>;
    }

    /// QUIC opens its window as data is read.
    pub(crate) fn release(&self, count: usize) {
        if let Self::Http2(stream) = self {
            stream.release(count);
        }
    }

    /// Call it before reading the body.
    pub(crate) fn ended_with_head(&self) -> bool {
        match self {
            Self::Http2(stream) => stream.ended_with_head(),
            Self::Http3(stream) => stream.is_end_stream(),
        }
    }
}

impl From<http2_proto::Stream> for AnyStream {
    fn from(stream: http2_proto::Stream) -> Self {
        Self::Http2(stream)
    }
}
