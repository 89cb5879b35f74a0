//! The metrics of the access logs.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::{encode_counter, encode_gauge};
use crate::stats::access_log::output::LogOutputs;

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, logs: &LogOutputs) -> fmt::Result {
    let help = "Access log lines dropped because the output was too slow or failed";
    encoder
        .encode_descriptor("access_log_dropped", help, None, MetricType::Counter)?
        .encode_counter::<NoLabelSet, _, u64>(&logs.dropped(), None)?;

    let files = logs.file_statuses();
    let help = "1 while an access log file cannot be opened or written";
    let mut metric =
        encoder.encode_descriptor("access_log_file_failed", help, None, MetricType::Gauge)?;
    for file in &files {
        let labels = [("path", &*file.path)];
        encode_gauge(&mut metric, &labels, file.error.is_some().into())?;
    }
    let help = "Failed attempts to open or write an access log file";
    let mut metric =
        encoder.encode_descriptor("access_log_file_errors", help, None, MetricType::Counter)?;
    for file in &files {
        encode_counter(&mut metric, &[("path", &*file.path)], file.errors)?;
    }
    Ok(())
}
