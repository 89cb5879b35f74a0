//! The metrics of the span exporter.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use proxy_trace::SpanCounts;

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, counts: SpanCounts) -> fmt::Result {
    for (name, help, count) in [
        (
            "skein_tracing_spans_sent",
            "Spans that the collector accepted",
            counts.sent,
        ),
        (
            "skein_tracing_spans_failed",
            "Spans lost because the collector rejected them or could not be reached",
            counts.failed,
        ),
        (
            "skein_tracing_spans_dropped",
            "Spans dropped because the export queue was full",
            counts.dropped,
        ),
    ] {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        metric.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
    }
    Ok(())
}
