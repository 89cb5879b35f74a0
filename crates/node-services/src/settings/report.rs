//! What this node reports about the settings of its instances.

use mesh_report::report::{InstanceSettings, Report, ReportRequest, SettingsState};
use node_mesh::reports::ReportPart;
use service_local::protocol::SettingsPhase;

use crate::settings::LocalSettings;

impl ReportPart for LocalSettings {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if !request.settings {
            return;
        }
        for local in self.instances() {
            let (state, reason) = match local.state.phase {
                SettingsPhase::Current => (SettingsState::Current, local.waiting),
                SettingsPhase::WantsRestart => (SettingsState::Waiting, local.waiting),
                SettingsPhase::Trying => (SettingsState::Restarting, None),
                SettingsPhase::AwaitsStart => (SettingsState::AwaitsStart, local.waiting),
                SettingsPhase::Failed { reason } => (SettingsState::Failed, Some(reason)),
            };
            report.settings.push(InstanceSettings {
                service: format!("{}/{}", local.service.namespace, local.service.name),
                id: local.id,
                instance: local.instance.as_deref().map(str::to_owned),
                running: local.state.running,
                offered: local.state.offered,
                wanted: local.wanted,
                state,
                reason,
                is_healthy: local.is_healthy,
                has_exited: local.has_exited,
            });
        }
    }
}
