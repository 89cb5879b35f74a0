//! Why a handshake, a stream or a connection failed, and the error codes for that.

use h3::error::Code;
use http2_proto::Reason;
use quinn_proto::VarInt;
use tls::TlsError;

/// Why a connection was not established.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// This side rejected the TLS handshake.
    #[error("{0}")]
    Tls(TlsError),
    /// The client rejected the TLS handshake.
    #[error("the client sent TLS alert {0}")]
    Alert(u8),
    /// The client gave up, or sent invalid packets.
    #[error("the connection was closed")]
    Closed,
}

/// A client's violation of HTTP/3.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) code: Code,
    pub(crate) cause: &'static str,
}

impl Violation {
    pub(crate) const UNEXPECTED_FRAME: Self =
        Self::new(Code::H3_FRAME_UNEXPECTED, "a frame is not allowed here");
    pub(crate) const CLOSED_CRITICAL_STREAM: Self = Self::new(
        Code::H3_CLOSED_CRITICAL_STREAM,
        "a control or QPACK stream was closed",
    );

    pub(crate) const fn new(code: Code, cause: &'static str) -> Self {
        Self { code, cause }
    }

    pub(crate) const fn malformed(cause: &'static str) -> Self {
        Self::new(Code::H3_MESSAGE_ERROR, cause)
    }

    /// Whether it ends only its stream (RFC 9114, 4.1.2).
    pub(crate) fn is_stream_error(self) -> bool {
        [Code::H3_MESSAGE_ERROR, Code::H3_REQUEST_INCOMPLETE].contains(&self.code)
    }
}

/// The counterpart of an HTTP/2 error code (RFC 9114, A.4).
pub(crate) fn code_for(reason: Reason) -> Code {
    match reason {
        Reason::NO_ERROR => Code::H3_NO_ERROR,
        Reason::REFUSED_STREAM => Code::H3_REQUEST_REJECTED,
        Reason::CANCEL => Code::H3_REQUEST_CANCELLED,
        Reason::CONNECT_ERROR => Code::H3_CONNECT_ERROR,
        Reason::ENHANCE_YOUR_CALM => Code::H3_EXCESSIVE_LOAD,
        _ => Code::H3_INTERNAL_ERROR,
    }
}

pub(crate) fn to_quic(code: Code) -> VarInt {
    VarInt::from_u32(code.value() as u32)
}
