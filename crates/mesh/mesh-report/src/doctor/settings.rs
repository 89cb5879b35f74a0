//! The check of Settings. A mesh without any gets no finding.
//!
//! A node whose instances wait for one that has vanished reports that among its service problems.

use super::check::Check;
use super::facts::{Facts, SettingsFacts};
use crate::problem::{Code, resource_subject};
use crate::report::SettingsState;
use crate::view::{Outcome, SettingsRow};

pub(super) fn check(facts: &Facts) -> Check {
    if facts.settings.is_empty() {
        return Check::new("settings");
    }
    let mut check = Check::new("settings");
    for service in &facts.settings {
        check_service(service, facts, &mut check);
    }
    check.finish(format!(
        "no instance reports a failure; services with Settings: {}",
        facts.settings.len()
    ))
}

fn check_service(own: &SettingsFacts, facts: &Facts, check: &mut Check) {
    let SettingsFacts {
        service,
        settings,
        has_static_instances,
    } = own;
    let node_of = |row: &SettingsRow| facts.nodes.iter().find(|it| it.name == row.node);
    let count = |state| settings.in_state(state).count();
    let waiting = count(SettingsState::Waiting);
    for row in settings.in_state(SettingsState::Failed) {
        let version = row.report.offered.as_deref().unwrap_or("none");
        let reason = row.report.reason.as_deref().unwrap_or_default();
        let mut message = format!(
            "{service} ({}) failed with settings version {version}: {reason}",
            row.report.id
        );
        if waiting > 0 {
            message += &format!("; instances that still wait: {waiting}");
        }
        // The last change may be a rollback, which another one would undo.
        let remedy =
            "apply corrected Settings, or a version that worked: see `skein config history`";
        let found = check.add(
            Code::SettingsFailed,
            Outcome::Failure,
            node_of(row),
            message,
            remedy,
        );
        found
            .about(format!("Service/{service}"))
            .related
            .extend(settings.resource.as_deref().map(resource_subject));
    }
    if *has_static_instances && settings.version.is_some() {
        let message = format!("the static instances of {service} do not receive its Settings");
        check.advise(
            Outcome::Warning,
            None,
            message,
            "start them with `skein run` instead",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::InstanceSettings;
    use crate::view::ServiceSettings;

    fn outcomes(states: &[SettingsState], has_static_instances: bool) -> Vec<Outcome> {
        let version = Some("0a1b2c3d".to_owned());
        let row = |state: &SettingsState| {
            let report = InstanceSettings {
                state: *state,
                offered: version.clone(),
                wanted: version.clone(),
                reason: Some("why".to_owned()),
                ..InstanceSettings::default()
            };
            SettingsRow::new("n1", &report)
        };
        let settings = ServiceSettings {
            instances: states.iter().filter_map(row).collect(),
            resource: None,
            version,
        };
        let mut facts = Facts::default();
        facts.settings.push(SettingsFacts {
            service: "api".to_owned(),
            settings,
            has_static_instances,
        });
        check(&facts)
            .into_findings()
            .iter()
            .map(|it| it.outcome)
            .collect()
    }

    #[test]
    fn reports_a_stopped_sequence_and_static_instances() {
        use SettingsState::{Current, Failed, Restarting, Waiting};
        assert_eq!(check(&Facts::default()).into_findings(), []);
        assert_eq!(
            outcomes(&[Current, Restarting, Waiting], false),
            [Outcome::Ok]
        );
        assert_eq!(outcomes(&[Failed, Waiting], false), [Outcome::Failure]);
        assert_eq!(outcomes(&[Current], true), [Outcome::Warning]);
    }
}
