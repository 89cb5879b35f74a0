//! Merges the Settings in the config with what the nodes report about their instances.

use std::collections::BTreeMap;

use mesh_report::doctor::SettingsFacts;
use mesh_report::view::{ServiceSettings, SettingsRow};
use node_mesh::reports::Fetched;
use proxy_config::compiled::{CompiledConfig, ResourceName};

/// The Services that have Settings, or an instance that still runs some.
pub(super) fn by_service(
    config: &CompiledConfig,
    fetched: &Fetched,
) -> BTreeMap<ResourceName, ServiceSettings> {
    let mut all = BTreeMap::new();
    for (service, settings) in &config.settings {
        let ResourceName { namespace, name } = &settings.name;
        let settings = ServiceSettings {
            resource: Some(format!("Settings/{namespace}/{name}")),
            version: Some(settings.version.to_string()),
            instances: Vec::new(),
        };
        all.insert(service.clone(), settings);
    }
    for (node, report) in &fetched.reports {
        for row in report
            .settings
            .iter()
            .filter_map(|it| SettingsRow::new(node.as_str(), it))
        {
            let (namespace, name) = row.report.service.split_once('/').unwrap_or_default();
            let service = ResourceName {
                namespace: namespace.into(),
                name: name.into(),
            };
            if config.services.get(&service).is_some() {
                all.entry(service).or_default().instances.push(row);
            }
        }
    }
    all
}

pub(super) fn facts(config: &CompiledConfig, fetched: &Fetched) -> Vec<SettingsFacts> {
    let facts = |(name, settings): (ResourceName, _)| SettingsFacts {
        service: name.to_string(),
        settings,
        has_static_instances: config
            .services
            .get(&name)
            .is_some_and(|it| !it.instances.is_empty()),
    };
    by_service(config, fetched).into_iter().map(facts).collect()
}
