//! Predicts what a proposed config would do to this node's instances.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mesh_report::report::{InstanceImpact, InstanceSettings};
use proxy_config::compiled::{CompiledConfig, ResourceName};
use proxy_config::settings::{OnChange, SettingValue, Settings};

type Values = BTreeMap<String, SettingValue>;

/// One entry for each of `instances` that would get other variables or files.
pub(super) fn predict(
    instances: &[InstanceSettings],
    old: &CompiledConfig,
    new: &CompiledConfig,
) -> Vec<InstanceImpact> {
    let impact = |instance: &InstanceSettings| {
        let (namespace, name) = instance.service.split_once('/')?;
        let service = ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        let [old, new] = [old, new].map(|it| it.settings.get(&service).map(|it| &**it));
        let runs_it = instance.running.as_deref() == new.map(|it| &*it.version);
        if instance.has_exited || runs_it {
            return None;
        }
        Some(InstanceImpact {
            action: action(old, new, !instance.id.starts_with("workload "))?,
            service: service.to_string(),
            namespace: namespace.to_owned(),
            count: 1,
            nodes: Vec::new(),
        })
    };
    instances.iter().filter_map(impact).collect()
}

/// Skein restarts commands, but not containers.
fn action(old: Option<&Settings>, new: Option<&Settings>, is_command: bool) -> Option<String> {
    let differs =
        |part: fn(&Settings) -> &Values| !contents(old.map(part)).eq(contents(new.map(part)));
    let (has_new_env, has_new_files) = (differs(|it| &it.env), differs(|it| &it.files));
    let now = match new.or(old)?.on_change {
        _ if !has_new_env && !has_new_files => return None,
        OnChange::Restart if is_command => return Some("restart".to_owned()),
        OnChange::Signal(signal) if has_new_files => {
            format!("get new files and SIG{}", signal.as_str())
        }
        OnChange::None if has_new_files => "get new files".to_owned(),
        _ => return Some("take the new settings at the next start".to_owned()),
    };
    Some(match has_new_env {
        true => now + ", and new variables at the next start",
        false => now,
    })
}

/// A proposal has only the fingerprints of secret values.
fn contents(values: Option<&Values>) -> impl Iterator<Item = (&String, Cow<'_, str>)> {
    values
        .into_iter()
        .flatten()
        .map(|(name, value)| (name, value.redacted()))
}
