//! Shared health checking: thresholds, the assignment of probers, and merging of their reports.
//!
//! This crate does no I/O. Time and membership are arguments.

mod assignment;
mod cluster_map;
mod merge;
mod received;
mod report;
mod threshold;
mod view;

pub use assignment::{Assignment, PROBERS};
pub use cluster_map::{Change, ClusterMap};
pub use merge::{Merger, Probed};
pub use received::{PeerReports, REPORT_LEASE, ReceivedReport};
pub use report::{REPORT_BYTES_MAX, REPORT_FRESH, REPORT_FRESH_MAX, Report, ReportError, Reports};
pub use threshold::{Observation, Threshold, Verdict};
pub use view::{EndpointKey, Health, HealthView};
