//! The metrics of the configured filters.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use proxy_filters::{Metric, MetricSink, MetricValue};

use crate::filters::{NodeFilter, NodeFilters};

const START_FAILED: Metric = Metric {
    name: "filter_start_failed",
    help: "1 if the filter's current settings could not be applied on this node",
};

type Labels = Vec<(&'static str, String)>;
type Series = (Labels, MetricValue);

/// Groups the series of all filters by metric, as the exposition format requires.
#[derive(Default)]
struct Families {
    by_name: BTreeMap<&'static str, (&'static Metric, Vec<Series>)>,
    /// Identifies the filter that is reporting.
    filter: Labels,
}

impl MetricSink for Families {
    fn report(
        &mut self,
        metric: &'static Metric,
        labels: &[(&'static str, &str)],
        value: MetricValue,
    ) {
        let own = labels.iter().map(|(name, value)| (*name, escape(value)));
        let labels = self.filter.iter().cloned().chain(own).collect();
        let family = self.by_name.entry(metric.name);
        family
            .or_insert((metric, Vec::new()))
            .1
            .push((labels, value));
    }
}

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, filters: &NodeFilters) -> fmt::Result {
    let mut families = Families::default();
    for filter in filters.running().values() {
        families.filter = identify(filter);
        let has_failed = filters.has_failed(&filter.id);
        families.report(&START_FAILED, &[], MetricValue::Gauge(has_failed.into()));
        filter.factory.metrics(&mut families);
    }
    for (metric, series) in families.by_name.values() {
        let metric_type = match series[0].1 {
            MetricValue::Counter(_) => MetricType::Counter,
            MetricValue::Gauge(_) => MetricType::Gauge,
            MetricValue::Histogram { .. } => MetricType::Histogram,
        };
        let name = format!("skein_{}", metric.name);
        let mut family = encoder.encode_descriptor(&name, metric.help, None, metric_type)?;
        for (labels, value) in series {
            let mut series = family.encode_family(labels)?;
            match value {
                MetricValue::Counter(count) => {
                    series.encode_counter::<NoLabelSet, _, u64>(count, None)?;
                }
                MetricValue::Gauge(value) => series.encode_gauge(value)?,
                MetricValue::Histogram { sum, buckets } => {
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    series.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
                }
            }
        }
    }
    Ok(())
}

fn identify(filter: &NodeFilter) -> Labels {
    let id = &filter.id;
    let route = id.route.as_ref().map(ToString::to_string);
    vec![
        ("resource", id.resource.to_string()),
        ("route", route.unwrap_or_default()),
        ("filter", id.name.to_string()),
        ("type", filter.kind.type_name().to_owned()),
    ]
}

/// The encoder writes label values as they are, and plugins choose some of them.
fn escape(value: &str) -> String {
    let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
    escaped.replace(char::is_control, " ")
}
