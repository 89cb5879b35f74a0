//! The server's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use xds_resources::ResourceType;

type Labels = [(&'static str, &'static str); 1];

#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) clients: Gauge,
    pub(crate) responses: CounterByType,
    pub(crate) nacks: CounterByType,
}

impl Metrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("xds_clients", "Connected xDS clients", self.clients.clone());
        registry.register(
            "xds_responses",
            "xDS responses sent, by resource type",
            self.responses.family.clone(),
        );
        registry.register(
            "xds_nacks",
            "xDS responses that clients rejected, by resource type",
            self.nacks.family.clone(),
        );
    }
}

/// Every series exists from the start, so that the first NACK shows as an increase.
pub(crate) struct CounterByType {
    family: Family<Labels, Counter>,
    counters: [Counter; ResourceType::ALL.len()],
}

impl CounterByType {
    pub(crate) fn inc(&self, kind: ResourceType) {
        self.counters[kind as usize].inc();
    }
}

impl Default for CounterByType {
    fn default() -> Self {
        let family = Family::<Labels, Counter>::default();
        let counter = |kind: ResourceType| family.get_or_create(&[("type", kind.as_str())]).clone();
        let counters = ResourceType::ALL.map(counter);
        Self { family, counters }
    }
}
