//! The metrics of managed certificates. All are read at scrape time.

use std::fmt;
use std::sync::Arc;

use node_base::state::active_config::ActiveConfig;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use proxy_config::compiled::CertificateId;
use telemetry::Registry;
use tokio::sync::watch;

use crate::acme::local::LocalCertificates;
use crate::acme::record::{ISSUED, Issued, ORDERS, OrderState};

pub fn register(
    registry: &mut Registry,
    local: LocalCertificates,
    active: watch::Receiver<Arc<ActiveConfig>>,
) {
    registry.register_collector(Box::new(CertificateCollector { local, active }));
}

struct CertificateCollector {
    local: LocalCertificates,
    active: watch::Receiver<Arc<ActiveConfig>>,
}

impl fmt::Debug for CertificateCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateCollector")
    }
}

impl Collector for CertificateCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (set, active) = (self.local.records(), self.active.borrow().clone());
        // An unused certificate is not renewed, so its expiry must not raise an alert.
        let config = &active.compiled.config;
        let served = ISSUED
            .iter(&set)
            .filter(|(id, _)| config.needs_certificate(&id.issuer, &id.host));
        encode_by_certificate(
            &mut encoder,
            "skein_managed_certificate_expiry_unix_seconds",
            "When a managed certificate of this node's listeners expires",
            served.filter_map(|(id, record)| {
                Some((
                    id,
                    record.decode::<Issued>()?.certificate.validity.not_after,
                ))
            }),
        )?;
        encode_by_certificate(
            &mut encoder,
            "skein_managed_certificate_failures",
            "Consecutive failed attempts to obtain a certificate. Exported by servers, until an \
             attempt succeeds",
            ORDERS.iter(&set).filter_map(|(id, record)| {
                Some((id, record.decode::<OrderState>()?.failures.into()))
            }),
        )?;
        let name = "skein_managed_certificates_unusable";
        let help = "Managed certificates that this node failed to load, usually for lack of their \
                    data key";
        let mut gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        gauge.encode_gauge(&(self.local.unusable() as i64))
    }
}

fn encode_by_certificate(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl Iterator<Item = (CertificateId, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (id, value) in samples {
        let labels = [("issuer", &*id.issuer), ("host", &*id.host)];
        family
            .encode_family(&labels)?
            .encode_gauge(&value.cast_signed())?;
    }
    Ok(())
}
