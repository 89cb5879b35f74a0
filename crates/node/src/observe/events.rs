//! The tasks that record events for `skein events`, and the report part that carries them.
//!
//! Elections and peers are recorded where they are logged, in `status::events`.

pub(crate) mod certificates;
pub(crate) mod config;
pub(crate) mod endpoints;

use mesh_report::report::{Report, ReportRequest};

use crate::base::state::event_log::EventLog;
use crate::mesh::reports::ReportPart;

impl ReportPart for EventLog {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if request.events {
            report.events.extend(self.recent());
        }
    }
}
