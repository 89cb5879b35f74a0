//! The part of a report that lists the certificates which this node presents.

use std::sync::Arc;

use mesh_report::report::{CertificateUse, Report, ReportRequest};
use node_base::net::certificates::{Certificates, EXPIRY_WARNING};
use node_mesh::reports::ReportPart;
use node_trust::identity::local::LocalIdentity;
use proxy_server::ProxyServer;

/// How long before its expiry a root of the built-in CA needs attention, in seconds.
const ROOT_WARNING_SECS: u64 = 90 * 24 * 3600;
const BUILT_IN_CA: &str = "built-in CA";

/// Where this node's certificates are loaded.
pub struct CertificatesPart {
    pub proxy: Arc<ProxyServer>,
    pub ports: Certificates,
    pub identity: Option<LocalIdentity>,
}

impl ReportPart for CertificatesPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if !request.certificates {
            return;
        }
        let proxied = self.proxy.certificate_expiries().into_iter();
        let proxied = proxied.map(|(resource, expiry)| {
            let (kind, name) = match expiry.file.strip_prefix("Secret/") {
                Some(name) => ("secret", name),
                None => ("file", expiry.file.as_str()),
            };
            CertificateUse {
                resource: Some(resource),
                ..supplied(kind, name.to_owned(), expiry.not_after)
            }
        });
        let ports = self.ports.ports();
        let ports =
            ports.map(|(port, it)| supplied("file", format!("{port} port"), it.status().expires));
        let built_in = self.identity.iter().flat_map(built_in);
        report.certificates = proxied.chain(ports).chain(built_in).collect();
    }
}

/// A certificate that the operator renews.
fn supplied(kind: &str, name: String, not_after: u64) -> CertificateUse {
    CertificateUse {
        kind: kind.to_owned(),
        name,
        warn_after: not_after.saturating_sub(EXPIRY_WARNING.as_secs()),
        not_after,
        ..CertificateUse::default()
    }
}

/// The node's own certificate, and the CA's active root.
fn built_in(identity: &LocalIdentity) -> [CertificateUse; 2] {
    let (own, trust) = (identity.certificate(), identity.trust());
    let node = CertificateUse {
        kind: "node".to_owned(),
        name: identity.profile().name.to_string(),
        issuer: BUILT_IN_CA.to_owned(),
        // It renews itself, so only a renewal that is long overdue needs attention.
        warn_after: own.renew_at().midpoint(own.not_after()),
        not_after: own.not_after(),
        ..CertificateUse::default()
    };
    let not_after = trust.active_root.not_after();
    let root = CertificateUse {
        kind: "ca".to_owned(),
        name: BUILT_IN_CA.to_owned(),
        warn_after: not_after.saturating_sub(ROOT_WARNING_SECS),
        not_after,
        ..CertificateUse::default()
    };
    [node, root]
}
