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
        report.running_services = self.running_services();
        self.visit(|service, group, member| {
            let (Some(own), waiting) = (member.state.clone(), group.waiting(member)) else {
                return;
            };
            let (state, reason) = match own.phase {
                SettingsPhase::Current => (SettingsState::Current, waiting),
                SettingsPhase::WantsRestart => (SettingsState::Waiting, waiting),
                SettingsPhase::Trying => (SettingsState::Restarting, None),
                SettingsPhase::AwaitsStart => (SettingsState::AwaitsStart, waiting),
                SettingsPhase::Failed { reason } => (SettingsState::Failed, Some(reason)),
            };
            report.settings.push(InstanceSettings {
                service: format!("{}/{}", service.namespace, service.name),
                id: member.id.clone(),
                instance: member.condition.instance.as_deref().map(str::to_owned),
                running: own.running,
                offered: own.offered,
                wanted: Some(group.version.clone()).filter(|it| !it.is_empty()),
                state,
                reason,
                is_healthy: member.condition.is_healthy && !member.is_draining,
                has_exited: member.ended.is_some(),
                listen: Some(member.listen.clone()).filter(|it| !it.is_empty()),
                restarts: own.restarts,
                // The holder adds whether it can undo the release. One of 0.6 takes no verdict.
                restart_failure: own.restart_failure.or_else(|| {
                    let verdict = member.verdict().filter(|_| !own.is_restarting)?;
                    verdict.clone().err()
                }),
                passed_traffic_check: member.verdict().map(Result::is_ok),
                late_exit: own.late_exit,
                late_exit_cause: own.late_exit_cause,
                release: own.release,
                is_restarting: member.is_restarting(),
                was_killed: own.was_killed,
                undelivered: own.undelivered,
            });
        });
    }
}
