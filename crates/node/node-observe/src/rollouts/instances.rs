//! Turns a node's report into the instances that a change of Settings is judged by.

use mesh_report::report::{InstanceSettings, Report, SettingsState};
use model::reason::split_remedy;
use rollout::{Change, Ejection, Instance, InstanceState, Series};

/// The node's instances of the Services whose Settings change.
pub(super) fn affected(report: &Report, change: &Change) -> Vec<Instance> {
    let instances = report.settings.iter().filter_map(instance);
    instances
        .filter(|it| change.settings.contains_key(&it.service))
        .collect()
}

/// The instances that the node's outlier detection has ejected.
pub(super) fn ejected(report: &Report) -> Vec<Ejection> {
    let mut all = Vec::new();
    for (cluster, ids) in report.instances.iter().flat_map(|it| &it.ejected) {
        if let Series::Service(service) = Series::of_cluster(cluster) {
            all.extend(ids.iter().map(|id| Ejection {
                service: service.clone(),
                registration: id.clone(),
            }));
        }
    }
    all
}

/// `None` if it has crashed under another version.
fn instance(it: &InstanceSettings) -> Option<Instance> {
    let reason = |default: &str| it.reason.as_deref().unwrap_or(default).to_owned();
    let state = match it.state {
        _ if it.offered != it.wanted && it.has_exited => return None,
        _ if it.offered != it.wanted => InstanceState::Behind,
        // The roll-out has its own remedy.
        _ if let Some(report) = &it.late_exit => {
            let cause = it.late_exit_cause.clone();
            InstanceState::Failed(cause.unwrap_or_else(|| split_remedy(report).cause))
        }
        SettingsState::Current | SettingsState::Unhealthy => InstanceState::Current,
        SettingsState::Restarting => InstanceState::Trying,
        SettingsState::AwaitsStart if !it.undelivered.is_empty() => {
            let names = it.undelivered.join(", ");
            InstanceState::Waiting(format!(
                "a container cannot receive variables ({names}); use files, or promote the stage"
            ))
        }
        SettingsState::AwaitsStart | SettingsState::Incomplete => InstanceState::AwaitsStart,
        SettingsState::Failed => InstanceState::Failed(reason("no reason was reported")),
        SettingsState::Waiting | SettingsState::Unknown => {
            InstanceState::Waiting(reason("it waits for its restart"))
        }
    };
    Some(Instance {
        service: it
            .service
            .strip_prefix("default/")
            .unwrap_or(&it.service)
            .to_owned(),
        id: it.id.clone(),
        state,
        is_healthy: it.is_healthy,
        registration: it.instance.clone(),
        was_killed: it.was_killed && it.offered == it.wanted && it.state != SettingsState::Waiting,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_exit_is_reported_without_its_remedy() {
        // A holder of 0.6 sends only the sentence.
        for (sent, expected) in [(Some("a; b"), "a; b"), (None, "a")] {
            let exited = InstanceSettings {
                late_exit: Some("a; b; undo it".into()),
                late_exit_cause: sent.map(str::to_owned),
                ..InstanceSettings::default()
            };
            let state = instance(&exited).unwrap().state;
            assert!(matches!(state, InstanceState::Failed(why) if why == expected));
        }
    }

    #[test]
    fn undelivered_variables_are_the_reason_to_wait() {
        let container = InstanceSettings {
            state: SettingsState::AwaitsStart,
            undelivered: vec!["PASSWORD".into()],
            ..InstanceSettings::default()
        };
        let state = instance(&container).unwrap().state;
        assert!(matches!(state, InstanceState::Waiting(why) if why.contains("(PASSWORD)")));
    }
}
