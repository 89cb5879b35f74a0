//! Reports: what each node has counted and seen, pulled on demand and never gossiped.
//!
//! `local` builds this node's report, and [`Reporters`] fetches those of the others. A server's is
//! fetched from its peer port (`peer_port`). An agent accepts no calls, so it keeps a stream open
//! to every server (`attachment`), over which that server asks for reports (`agents`).

mod agents;
mod assessment_log;
mod attachment;
mod local;
mod peer_port;
mod removal;
mod replayer;
mod reporters;
mod restarts;
mod traffic_log;
pub(crate) mod wire;

pub use attachment::attach;
pub use local::{LocalReports, ReportPart};
pub use replayer::Replayer;
pub use reporters::impact::{Prepared, ProposalRequest, Proposals};
pub use reporters::{Fetched, Reporters, XDS_ROLE};
pub use traffic_log::TrafficLog;
