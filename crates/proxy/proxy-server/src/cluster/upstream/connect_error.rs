//! How acquiring a connection can fail, and the caller's deadline for it.

use std::io;

use tls::TlsErrorKind;
use tokio::time::Instant;

use crate::net::timer::earlier;

/// Why no connection could be acquired.
#[derive(Debug)]
pub(crate) enum ConnectError {
    /// The endpoint refused the connection or is unreachable.
    Failed(io::Error),
    /// The connection was established, but the TLS handshake failed.
    Tls(Option<TlsErrorKind>),
    /// The node has no valid certificate for the caller of a Service. No endpoint is at fault.
    NoCertificate,
    /// The connect timeout expired.
    TimedOut,
    /// A failure that may only mean that the endpoint does not serve the request's SNI.
    SniMismatch(Box<Self>),
    /// The connection limit was reached, and the pending queue was full or the wait timed out.
    Overflow,
    /// The caller's deadline passed.
    DeadlineExceeded,
    /// The caller's deadline passed during a connection attempt that started at this instant.
    DeadlineWhileConnecting(Instant),
}

impl ConnectError {
    /// Whether a healthy endpoint fails this way for a server name that it does not serve.
    pub(super) fn is_name_rejection(&self) -> bool {
        use TlsErrorKind::{Alert, CertificateName, UnknownName};
        matches!(self, Self::Tls(Some(Alert | CertificateName | UnknownName)))
    }
}

/// The caller's deadline. It is a function because it moves when a drain starts or is cancelled.
#[derive(Clone, Copy)]
pub(crate) struct ConnectDeadline<'a>(pub(crate) &'a dyn Fn() -> Option<Instant>);

impl ConnectDeadline<'_> {
    /// The earlier of this deadline and `other`.
    pub(crate) fn or(self, other: Instant) -> Option<Instant> {
        earlier(self.0(), Some(other))
    }

    pub(crate) fn is_before(self, other: Instant) -> bool {
        self.0().is_some_and(|at| at <= other)
    }
}
