//! Why probes and attempts fail, for the node's reports.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::EndpointKey;
use mesh_report::cause::Cause;
use parking_lot::Mutex;
use tls::TlsErrorKind;

/// The cause of each endpoint whose probe on this node has failed since it was last healthy.
#[derive(Debug, Default)]
pub(crate) struct ProbeCauses(Mutex<BTreeMap<EndpointKey, Cause>>);

impl ProbeCauses {
    pub(crate) fn get(&self, cluster: &Arc<str>, address: SocketAddr) -> Option<Cause> {
        let cluster = Arc::clone(cluster);
        self.0
            .lock()
            .get(&EndpointKey { cluster, address })
            .copied()
    }

    pub(crate) fn insert(&self, endpoint: &EndpointKey, cause: Cause) {
        self.0.lock().insert(endpoint.clone(), cause);
    }

    pub(crate) fn remove(&self, endpoint: &EndpointKey) {
        self.0.lock().remove(endpoint);
    }
}

/// The cause of an error on a socket.
pub(crate) fn io_cause(error: &io::Error) -> Cause {
    match error.kind() {
        ErrorKind::ConnectionRefused => Cause::ConnectionRefused,
        ErrorKind::TimedOut => Cause::ConnectTimeout,
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Cause::NoRoute,
        ErrorKind::NotFound => Cause::NoSocket,
        ErrorKind::PermissionDenied => Cause::NotPermitted,
        ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::NotConnected
        | ErrorKind::BrokenPipe
        | ErrorKind::UnexpectedEof => Cause::ConnectionReset,
        // Only TLS reports this, for example when the endpoint rejects the client's certificate.
        ErrorKind::InvalidData => Cause::TlsFailed,
        _ => Cause::ConnectFailed,
    }
}

/// The cause of a failed handshake. It has no kind if the connection closed.
pub(crate) fn tls_cause(kind: Option<TlsErrorKind>) -> Cause {
    match kind {
        Some(TlsErrorKind::CertificateExpired) => Cause::CertificateExpired,
        Some(TlsErrorKind::CertificateUntrusted) => Cause::CertificateUntrusted,
        Some(TlsErrorKind::CertificateName) => Cause::CertificateName,
        _ => Cause::TlsFailed,
    }
}
