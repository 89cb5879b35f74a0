//! Loads the ticket keys into this node's proxy.

use std::fmt;
use std::time::Duration;

use mesh_identity::unix_now;
use node_trust::records::Record;
use node_trust::secrets::data_keys::DataKeys;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use telemetry::Registry;
use tls::TicketKeys;

use crate::tickets::record::Ring;

/// Polling also covers keys that expire, and a data key that arrives after the record.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps `proxy` up to date with this node's copy of the record. Never returns.
pub async fn follow(proxy: TicketKeys, keys: DataKeys, record: impl Fn() -> Option<Record>) {
    loop {
        proxy.set(Ring::open(record().as_ref(), &keys).ticket_keys(unix_now()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub fn register(registry: &mut Registry, keys: TicketKeys) {
    registry.register_collector(Box::new(TicketCollector(keys)));
}

#[derive(Debug)]
struct TicketCollector(TicketKeys);

impl Collector for TicketCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 while new TLS session tickets use a key that the nodes share";
        let mut gauge = encoder.encode_descriptor(
            "skein_tls_ticket_key_shared",
            help,
            None,
            MetricType::Gauge,
        )?;
        gauge.encode_gauge(&i64::from(self.0.is_issuing()))
    }
}
