//! The `certificates` view: managed certificates from the store, and the others from the nodes.

use std::cmp::Reverse;

use control_api::certificate::{Certificate, State};
use mesh_report::merge;
use mesh_report::report::ReportRequest;
use mesh_report::scope::Scope;
use mesh_report::view::{CertificateRow, Certificates, Health, Origin};
use node_mesh::reports::Fetched;
use node_proxy::acme::service;

use crate::views::context::Context;

pub(super) fn request() -> ReportRequest {
    ReportRequest {
        certificates: true,
        ..ReportRequest::default()
    }
}

pub(super) fn build(
    context: &Context,
    origin: Origin,
    fetched: &Fetched,
    scope: Option<&Scope>,
) -> Certificates {
    Certificates {
        origin,
        certificates: rows(context, fetched, scope),
    }
}

/// Every certificate, the worst first and then by expiry. `scope` limits the managed ones.
pub(super) fn rows(
    context: &Context,
    fetched: &Fetched,
    scope: Option<&Scope>,
) -> Vec<CertificateRow> {
    let mut rows = merge::certificates(&fetched.reports, context.origin.time_ms);
    if let Some(image) = &context.image {
        rows.extend(
            service::list(image, &context.config, scope)
                .into_iter()
                .map(managed),
        );
    }
    rows.sort_by_key(|row| (Reverse(row.health), row.not_after_ms));
    rows
}

fn managed(certificate: Certificate) -> CertificateRow {
    let (state, health) = match certificate.state() {
        State::Pending | State::Unspecified => ("pending", Health::Degraded),
        State::Valid => ("valid", Health::Healthy),
        State::Renewing => ("renewing", Health::Healthy),
        State::Failing if certificate.not_after == 0 => ("failing", Health::Failing),
        State::Failing => ("failing", Health::Degraded),
        State::Expired => ("expired", Health::Failing),
        State::Unused => ("unused", Health::Idle),
    };
    let time_ms = |seconds: u64| (seconds > 0).then(|| seconds.saturating_mul(1000));
    let listeners = certificate.listeners.iter();
    CertificateRow {
        kind: "managed".to_owned(),
        state: state.to_owned(),
        health,
        used_by: listeners.map(|name| format!("listener {name}")).collect(),
        not_after_ms: time_ms(certificate.not_after),
        next_attempt_ms: time_ms(certificate.next_attempt),
        last_error: Some(certificate.last_error).filter(|error| !error.is_empty()),
        name: certificate.host,
        issuer: certificate.issuer,
    }
}
