//! Metrics for PROXY headers, TLS handshakes, and the certificates of listeners and clusters.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{Definition, Labels, MetricSources, encode_counter, encode_each, total};
use crate::certificates::{CertificateStatus, Certificates};
use crate::downstream::handshake::HandshakeFailure;
use crate::downstream::passthrough::InspectionResult;
use crate::stats::counters::ListenerCounters;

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
    for (name, help, counter) in HANDSHAKES {
        let what = (*name, *help, MetricType::Counter);
        encode_each(encoder, what, "listener", each(), counter)?;
    }
    let mut metric = encoder.encode_descriptor(
        "listener_ssl_connection_error",
        "Failed TLS handshakes, by reason",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in each() {
        for (place, label) in HandshakeFailure::labels().enumerate() {
            let count = total(workers, |c| &c.handshake_failures[place]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("reason", label)];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    encode_inspected(encoder, sources)?;
    encode_certificates(encoder, LISTENERS, &certificates.listener_statuses())?;
    encode_certificates(encoder, CLUSTERS, &certificates.cluster_statuses())
}

/// The label and metric names for the certificates of listeners, or of clusters.
type CertificateMetrics = (&'static str, [&'static str; 3]);

const LISTENERS: CertificateMetrics = (
    "listener",
    [
        "listener_ssl_certificate_expires_in_seconds",
        "listener_ssl_reload",
        "listener_ssl_refused",
    ],
);
const CLUSTERS: CertificateMetrics = (
    "cluster",
    [
        "cluster_ssl_certificate_expires_in_seconds",
        "cluster_ssl_reload",
        "cluster_ssl_refused",
    ],
);

fn encode_certificates(
    encoder: &mut DescriptorEncoder<'_>,
    (label, [lasting, reloads, refused]): CertificateMetrics,
    statuses: &[CertificateStatus],
) -> fmt::Result {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs());
    let help = "Time until a certificate that this node presents expires";
    let mut metric = encoder.encode_descriptor(lasting, help, None, MetricType::Gauge)?;
    for state in statuses {
        for expiry in &state.expiries {
            // Negative once the certificate has expired.
            let remaining = expiry.not_after.cast_signed() - now.cast_signed();
            let labels: Labels<'_> = [(label, &state.name), ("file", &expiry.file)];
            metric.encode_family(&labels)?.encode_gauge(&remaining)?;
        }
    }
    let help = "Successful certificate reloads";
    let mut metric = encoder.encode_descriptor(reloads, help, None, MetricType::Counter)?;
    for state in statuses {
        encode_counter(&mut metric, &[(label, &*state.name)], state.reloads)?;
    }
    let help =
        "1 if the latest certificates could not be loaded; the previous ones, if any, stay active";
    let mut metric = encoder.encode_descriptor(refused, help, None, MetricType::Gauge)?;
    for state in statuses {
        let labels = [(label, &*state.name)];
        let refused = i64::from(state.is_rejected);
        metric.encode_family(&labels)?.encode_gauge(&refused)?;
    }
    Ok(())
}

/// Encodes the results of ClientHello inspection on passthrough listeners.
fn encode_inspected(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(
        "listener_tls_inspector",
        "ClientHello messages inspected on passthrough listeners, by result",
        None,
        MetricType::Counter,
    )?;
    for (listener, workers) in &sources.listeners {
        for result in InspectionResult::ALL {
            let count = total(workers, |c| &c.result[result.index()]);
            if count > 0 {
                let labels: Labels<'_> = [("listener", listener), ("result", result.label())];
                encode_counter(&mut metric, &labels, count)?;
            }
        }
    }
    Ok(())
}
