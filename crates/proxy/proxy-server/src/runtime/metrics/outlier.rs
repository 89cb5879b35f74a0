//! Outlier detection metrics, named after Envoy's.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use proxy_balance::OutlierKind;

use super::{Labels, MetricSources, encode_counter, encode_gauge};
use crate::cluster::Ejections;

/// Encodes the metrics of the clusters that have outlier detection enabled.
pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    sources: &MetricSources,
    is_used: impl Fn(&str) -> bool,
) -> fmt::Result {
    let detecting = sources.config.clusters.values();
    let detecting = detecting.filter(|cluster| cluster.outlier.is_some());
    let snapshots = detecting.filter_map(|cluster| {
        let shared = sources.clusters.get(&cluster.key)?;
        Some((&*cluster.key, shared.ejections.read()))
    });
    let mut snapshots: Vec<(&str, Ejections)> = snapshots.collect();
    let help = "Endpoints that are currently ejected";
    let name = "cluster_outlier_detection_ejections_active";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (key, ejections) in &snapshots {
        encode_gauge(
            &mut metric,
            &[("cluster", *key)],
            ejections.active.len() as u64,
        )?;
    }
    snapshots.retain(|(key, ejections)| {
        is_used(key) || ejections.overflows > 0 || ejections.enforced.iter().any(|it| *it > 0)
    });
    let help = "Ejections: `consecutive_5xx`, `consecutive_gateway_failure`, \
                `consecutive_local_origin_failure`, `success_rate` or `failure_percentage`";
    let name = "cluster_outlier_detection_ejections_enforced";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (key, ejections) in &snapshots {
        for kind in OutlierKind::ALL {
            let labels: Labels<'_> = [("cluster", *key), ("type", kind.as_str())];
            encode_counter(&mut metric, &labels, ejections.enforced[kind.index()])?;
        }
    }
    let help = "Ejections skipped because max_ejection_percent was reached";
    let name = "cluster_outlier_detection_ejections_overflow";
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (key, ejections) in &snapshots {
        encode_counter(&mut metric, &[("cluster", *key)], ejections.overflows)?;
    }
    Ok(())
}
