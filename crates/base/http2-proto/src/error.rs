//! Error codes, and why a stream or a connection failed.

/// The error code of RST_STREAM and GOAWAY (RFC 9113, 7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason(pub(crate) u32);

impl Reason {
    /// A graceful end.
    pub const NO_ERROR: Self = Self(0);
    /// The peer violated the protocol.
    pub const PROTOCOL_ERROR: Self = Self(1);
    /// The sender failed.
    pub const INTERNAL_ERROR: Self = Self(2);
    /// The peer violated flow control.
    pub const FLOW_CONTROL_ERROR: Self = Self(3);
    /// A frame arrived on a closed stream.
    pub const STREAM_CLOSED: Self = Self(5);
    /// A frame has an invalid size.
    pub const FRAME_SIZE_ERROR: Self = Self(6);
    /// The request was not processed.
    pub const REFUSED_STREAM: Self = Self(7);
    /// The stream is no longer needed.
    pub const CANCEL: Self = Self(8);
    /// A header block cannot be decoded.
    pub const COMPRESSION_ERROR: Self = Self(9);
    /// The connection behind a CONNECT stream failed.
    pub const CONNECT_ERROR: Self = Self(10);
    /// The peer causes excessive load.
    pub const ENHANCE_YOUR_CALM: Self = Self(11);
}

/// Why a stream ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The peer sent RST_STREAM.
    #[error("the peer reset the stream with error code {}", .0.0)]
    Reset(Reason),
    /// This side reset the stream, or had already ended it.
    #[error("the stream is closed")]
    Closed,
    /// The peer violated the protocol, on this stream or on its connection.
    #[error("{0}")]
    Violation(&'static str),
    /// The head of the response exceeds the limit.
    #[error("the header section is too large")]
    HeadTooLarge,
    /// The connection accepts no more requests, and this one was certainly not processed.
    #[error("the request was not processed")]
    NotProcessed,
    /// The connection was closed or failed.
    #[error("the connection is closed")]
    ConnectionClosed,
}

/// A violation by the peer that ended the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct ConnectionError {
    /// The error code in the GOAWAY.
    pub reason: Reason,
    /// What the peer did.
    pub cause: &'static str,
}

impl ConnectionError {
    pub(crate) fn protocol(cause: &'static str) -> Self {
        let reason = Reason::PROTOCOL_ERROR;
        Self { reason, cause }
    }

    pub(crate) fn flow_control(cause: &'static str) -> Self {
        let reason = Reason::FLOW_CONTROL_ERROR;
        Self { reason, cause }
    }

    pub(crate) fn frame_size(cause: &'static str) -> Self {
        let reason = Reason::FRAME_SIZE_ERROR;
        Self { reason, cause }
    }

    pub(crate) fn overload(cause: &'static str) -> Self {
        let reason = Reason::ENHANCE_YOUR_CALM;
        Self { reason, cause }
    }
}
