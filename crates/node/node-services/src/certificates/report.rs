//! The service certificates in metrics, and in the report behind `skein doctor`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mesh_identity::{Certificate, unix_now};
use mesh_report::report::CertificateUse;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::table::{Needed, Table};

/// A renewal is overdue after this fraction of the time from when it is due until the expiry.
const OVERDUE_DIVISOR: u64 = 20;
/// The shortest such time, in seconds, which covers an ordinary renewal.
const OVERDUE_SECONDS_MIN: u64 = 2;

/// The certificates that are in use, or that could not be obtained.
pub(super) fn uses(table: &Table) -> impl Iterator<Item = CertificateUse> + use<> {
    table.needed(unix_now()).into_iter().filter_map(|needed| {
        let certificate = needed.certificate.as_ref();
        let is_known = certificate.is_some() || needed.problem.is_some();
        is_known.then(|| CertificateUse {
            kind: "service".to_owned(),
            name: needed.id.to_string(),
            issuer: "built-in CA".to_owned(),
            warn_after: certificate
                .filter(|_| needed.is_usable)
                .map_or(0, overdue_at),
            not_after: certificate.map_or(0, Certificate::not_after),
            last_error: needed.problem.clone(),
            resource: None,
        })
    })
}

fn overdue_at(certificate: &Certificate) -> u64 {
    let remaining = certificate
        .not_after()
        .saturating_sub(certificate.renew_at());
    certificate.renew_at() + (remaining / OVERDUE_DIVISOR).max(OVERDUE_SECONDS_MIN)
}

/// The value of the label `state`.
fn state(needed: &Needed, now: u64) -> &'static str {
    match &needed.certificate {
        Some(certificate) if needed.is_usable && now > overdue_at(certificate) => "overdue",
        _ if needed.is_usable => "valid",
        _ => "missing",
    }
}

/// Reads the table at scrape time.
pub(super) struct Metrics(pub(super) Arc<Table>);

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let now = unix_now();
        let needed = self.0.needed(now);
        let gauge = |value: u64| ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));

        let name = "skein_service_certificates";
        let help = "Service certificates that this node needs: `valid`, `overdue` for renewal, or \
                    `missing`, which includes expired";
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for label in ["valid", "overdue", "missing"] {
            let count = needed.iter().filter(|it| state(it, now) == label).count();
            gauge(count as u64).encode(metric.encode_family(&[("state", label)])?)?;
        }

        let name = "skein_service_certificate_expiry_unix_seconds";
        let help = "When this node's certificate for a service expires";
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for needed in &needed {
            if let Some(certificate) = &needed.certificate {
                let labels = [("service", needed.id.to_string())];
                gauge(certificate.not_after()).encode(metric.encode_family(&labels)?)?;
            }
        }

        for (name, help, value) in [
            (
                "skein_service_certificate_renewals",
                "Service certificates that this node has obtained",
                &self.0.renewals,
            ),
            (
                "skein_service_certificate_renewal_failures",
                "Failed attempts to obtain a service certificate",
                &self.0.renewal_failures,
            ),
        ] {
            let counter = ConstCounter::new(value.load(Ordering::Relaxed));
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}
