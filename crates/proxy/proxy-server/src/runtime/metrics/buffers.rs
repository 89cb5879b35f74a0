//! The metrics of the body buffers.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::stats::buffer_memory::{BufferKind, BufferMemory};

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, memory: &BufferMemory) -> fmt::Result {
    let help = "Memory of body buffers that counts against `max_buffer_memory`";
    encoder
        .encode_descriptor("skein_http_buffered_bytes", help, None, MetricType::Gauge)?
        .encode_gauge(&memory.used().cast_signed())?;
    let help = "Bodies whose `request`, `response` or `retry` buffer could not grow because of \
                `max_buffer_memory`";
    let mut metric = encoder.encode_descriptor(
        "skein_http_buffer_overflows",
        help,
        None,
        MetricType::Counter,
    )?;
    for (name, kind) in [
        ("request", BufferKind::Request),
        ("response", BufferKind::Response),
        ("retry", BufferKind::Retry),
    ] {
        metric
            .encode_family(&[("buffer", name)])?
            .encode_counter::<NoLabelSet, _, u64>(&memory.overflows(kind), None)?;
    }
    Ok(())
}
