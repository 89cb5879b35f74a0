//! The metrics of this node's identity, read at scrape time.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use telemetry::Registry;

use crate::identity::local::LocalIdentity;

impl LocalIdentity {
    /// Registers the identity's metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.clone()));
    }
}

impl Collector for LocalIdentity {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (certificate, trust) = (self.certificate(), self.trust());
        let mut gauge = |name, help, value: u64| {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let help = "When this node's certificate expires";
        gauge(
            "skein_identity_expiry_unix_seconds",
            help,
            certificate.not_after(),
        )?;
        let help = "When this node's certificate is due for renewal";
        gauge(
            "skein_identity_renewal_unix_seconds",
            help,
            certificate.renew_at(),
        )?;
        let help = "1 if this node was removed from the mesh";
        gauge("skein_identity_removed", help, self.is_removed().into())?;
        let help = "When the CA's active root expires";
        gauge(
            "skein_ca_root_expiry_unix_seconds",
            help,
            trust.active_root.not_after(),
        )?;
        let help = "Roots that this node trusts; 2 during a rotation";
        gauge("skein_ca_roots", help, trust.roots().count() as u64)?;
        let help = "Version of this node's gossip keys; each rotation adds 3";
        gauge("skein_gossip_key_version", help, self.gossip_keys().version)?;

        let mut counter = |name, help, value: &AtomicU64| {
            let counter = ConstCounter::new(value.load(Ordering::Relaxed));
            counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)
        };
        let help = "Times this node's certificate was renewed";
        counter("skein_identity_renewals", help, &self.counters().renewals)?;
        let help = "Attempts to renew this node's certificate that failed on every server";
        counter(
            "skein_identity_renewal_failures",
            help,
            &self.counters().renewal_failures,
        )
    }
}
