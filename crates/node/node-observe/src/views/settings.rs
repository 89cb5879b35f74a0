//! Merges the Settings in the config with what the nodes report about their instances.

use std::collections::BTreeMap;

use mesh_report::doctor::SettingsFacts;
use mesh_report::view::{ProbeRow, ServiceInstances, ServiceSettings, SettingsRow};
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

/// Adds the holders and the probes that the nodes report.
pub(super) fn add_reports(services: &mut [ServiceInstances], fetched: &Fetched) {
    let mut by_name = BTreeMap::new();
    for service in services {
        service.holders = (!fetched.reports.is_empty()).then(Vec::new);
        by_name.insert(service.name.clone(), service);
    }
    for (node, report) in &fetched.reports {
        for holder in &report.settings {
            if let Some(service) = by_name.get_mut(&holder.service) {
                let row = SettingsRow::of_holder(node.as_str(), holder);
                service.holders.get_or_insert_default().push(row);
            }
        }
    }
    for row in probes(fetched) {
        if let Some(service) = by_name.get_mut(&row.report.service) {
            service.probes.push(row);
        }
    }
}

pub(super) fn probes(fetched: &Fetched) -> impl Iterator<Item = ProbeRow> {
    fetched.reports.iter().flat_map(|(node, report)| {
        report.probes.iter().map(move |it| ProbeRow {
            node: node.to_string(),
            report: it.clone(),
        })
    })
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
