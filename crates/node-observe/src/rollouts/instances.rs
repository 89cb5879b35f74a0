//! Turns a node's report into the instances that a change of Settings is judged by.

use std::collections::BTreeMap;

use mesh_report::report::{InstanceSettings, Report, SettingsState};
use rollout::{Change, Instance, InstanceState, Series};

/// The node's instances of the Services whose Settings change.
pub(super) fn affected(report: &Report, change: &Change) -> Vec<Instance> {
    let instances = report.settings.iter().filter_map(instance);
    instances
        .filter(|it| change.settings.contains_key(&it.service))
        .collect()
}

/// The endpoints that the node's outlier detection has ejected.
pub(super) fn ejected(report: &Report) -> BTreeMap<Series, u32> {
    let clusters = report.availability.iter().filter(|(_, it)| it.ejected > 0);
    clusters
        .map(|(key, it)| (Series::of_cluster(key), it.ejected))
        .collect()
}

/// `None` if it has crashed under another version.
fn instance(it: &InstanceSettings) -> Option<Instance> {
    let reason = |default: &str| it.reason.as_deref().unwrap_or(default).to_owned();
    let state = match it.state {
        _ if it.offered != it.wanted && it.has_exited => return None,
        _ if it.offered != it.wanted => InstanceState::Behind,
        SettingsState::Current | SettingsState::Unhealthy => InstanceState::Current,
        SettingsState::Restarting => InstanceState::Trying,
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
        has_port: it.instance.is_some(),
    })
}
