//! How acquiring a connection can fail, and the caller's deadline for it.

use std::io;

use mesh_report::cause::Cause;
use proxy_config::compiled::Cluster;
use tls::TlsErrorKind;
use tokio::time::Instant;

use crate::cluster::causes::{io_cause, tls_cause};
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
    /// The caller has left for another endpoint. Any connect of its own has been counted as failed.
    Abandoned,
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
    /// Why the connect to an endpoint of `cluster` failed. `None` if none was tried.
    pub(crate) fn cause(&self, cluster: &Cluster) -> Option<Cause> {
        let cause = match self {
            Self::NoCertificate | Self::Overflow | Self::DeadlineExceeded => return None,
            Self::SniMismatch(error) => return error.cause(cluster),
            Self::Tls(kind) if cluster.service.is_none() => return Some(tls_cause(*kind)),
            // The settings of a Cluster's `tls` do not apply between nodes.
            Self::Tls(_) => return Some(Cause::TlsFailed),
            Self::Failed(error) => io_cause(error),
            Self::TimedOut | Self::Abandoned | Self::DeadlineWhileConnecting(_) => {
                Cause::ConnectTimeout
            }
        };
        // The connection to an instance goes to its node.
        let is_service = cluster.service.is_some();
        Some(if is_service {
            Cause::NodeUnreachable
        } else {
            cause
        })
    }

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
