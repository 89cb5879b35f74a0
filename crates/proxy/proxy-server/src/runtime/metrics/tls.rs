//! Metrics for PROXY headers, TLS handshakes, and the certificates of listeners and clusters.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{Definition, Labels, MetricSources, encode_counter, encode_each, total};
use crate::certificates::{CertificateStatus, Certificates};
use crate::stats::counters::ListenerCounters;
use crate::stats::handshake::{HandshakeFailure, InspectionResult};

const HANDSHAKES: &[Definition<ListenerCounters>] = &[
    (
        "listener_proxy_protocol_refused",
        "Connections rejected for a missing, invalid or untrusted PROXY protocol header",
        |c| &c.proxy_protocol_rejected,
    ),
    ("listener_ssl_handshake", "Successful TLS handshakes", |c| {
        &c.handshakes
    }),
    (
        "listener_ssl_session_reused",
        "TLS handshakes that resumed a session",
        |c| &c.handshakes_resumed,
    ),
];

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    sources: &MetricSources,
    certificates: &Certificates,
) -> fmt::Result {
    let each = || sources.listeners.iter().map(|(name, c)| (&**name, &**c));
    encode_each(encoder, HANDSHAKES, MetricType::Counter, "listener", each())?;
    let mut metric = encoder.encode_descriptor(
        "listener_ssl_connection_error",
        "Failed TLS handshakes, by reason",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in each() {
        for (index, label) in HandshakeFailure::labels().enumerate() {
            let count = total(workers, |c| &c.handshake_failures[index]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("reason", label)];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    encode_inspections(encoder, sources)?;
    encode_certificates(encoder, LISTENERS, &certificates.listener_statuses())?;
    encode_certificates(encoder, CLUSTERS, &certificates.cluster_statuses())
}

/// The label and metric names for the certificates of listeners, or of clusters.
struct CertificateMetrics {
    label: &'static str,
    expires_in: &'static str,
    reloads: &'static str,
    load_failed: &'static str,
}

const LISTENERS: &CertificateMetrics = &CertificateMetrics {
    label: "listener",
    expires_in: "listener_ssl_certificate_expires_in_seconds",
    reloads: "listener_ssl_reload",
    load_failed: "listener_ssl_load_failed",
};
const CLUSTERS: &CertificateMetrics = &CertificateMetrics {
    label: "cluster",
    expires_in: "cluster_ssl_certificate_expires_in_seconds",
    reloads: "cluster_ssl_reload",
    load_failed: "cluster_ssl_load_failed",
};

fn encode_certificates(
    encoder: &mut DescriptorEncoder<'_>,
    names: &CertificateMetrics,
    statuses: &[CertificateStatus],
) -> fmt::Result {
    let label = names.label;
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs());
    let help = "Time until a certificate that this node presents expires; negative once it has";
    let mut metric = encoder.encode_descriptor(names.expires_in, help, None, MetricType::Gauge)?;
    for status in statuses {
        for expiry in &status.expiries {
            // Negative once the certificate has expired.
            let remaining = expiry.not_after.cast_signed() - now.cast_signed();
            let labels: Labels<'_> = [(label, &status.name), ("file", &expiry.file)];
            metric.encode_family(&labels)?.encode_gauge(&remaining)?;
        }
    }
    let help = "Successful certificate reloads";
    let mut metric = encoder.encode_descriptor(names.reloads, help, None, MetricType::Counter)?;
    for status in statuses {
        encode_counter(&mut metric, &[(label, &*status.name)], status.reloads)?;
    }
    let help =
        "1 if the latest certificates could not be loaded; the previous ones, if any, stay active";
    let mut metric = encoder.encode_descriptor(names.load_failed, help, None, MetricType::Gauge)?;
    for status in statuses {
        let labels = [(label, &*status.name)];
        let has_failed = i64::from(status.is_rejected);
        metric.encode_family(&labels)?.encode_gauge(&has_failed)?;
    }
    Ok(())
}

/// Encodes the results of ClientHello inspection on passthrough listeners.
fn encode_inspections(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(
        "listener_tls_inspector",
        "ClientHello messages inspected on passthrough listeners: `sni_found`, `sni_not_found`, \
         `tls_not_found`, `client_hello_too_large`, `client_hello_malformed`, `timeout` or \
         `closed`",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in &sources.listeners {
        for result in InspectionResult::ALL {
            let count = total(workers, |c| &c.inspections[result.index()]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("result", result.label())];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    Ok(())
}
