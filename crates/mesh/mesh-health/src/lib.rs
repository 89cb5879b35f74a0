//! Shared health checking: thresholds, the assignment of probers, and merging of their reports.
//! It also decides when a node doubts its probers, and when it is isolated.
//!
//! This crate does no I/O. Time and membership are arguments.

mod assignment;
mod cluster_map;
mod doubt;
mod isolation;
mod merge;
mod received;
mod report;
mod threshold;
mod view;

pub use assignment::{Assignment, PROBERS};
pub use cluster_map::{Change, ClusterMap};
pub use doubt::{DOUBTS_MAX, Doubts, Evidence, Review, slowdown};
pub use isolation::{Findings, Isolation, IsolationDetector, SILENT_MACHINES_MIN, silent_machines};
pub use merge::{Merger, Opinions, Probed, Tally};
pub use received::{PeerReports, REPORT_LEASE, ReceivedReport};
pub use report::{REPORT_BYTES_MAX, REPORT_FRESH, REPORT_FRESH_MAX, Report, ReportError, Reports};
pub use threshold::{Observation, Threshold, Verdict};
pub use view::{EndpointKey, Health, HealthView};
