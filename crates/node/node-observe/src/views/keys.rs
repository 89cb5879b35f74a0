//! Compares the entity tags that instances hold with the keys in this server's store.

use std::collections::BTreeMap;

use mesh_report::report::Report;
use mesh_report::view::{HeldKeys, KeysHolder, KeysRow, KeysState, ServiceKeys};
use node_mesh::reports::Fetched;
use node_services::catalog::Catalog;
use proxy_config::compiled::Service;
use store_mvcc::{Caller, Image, KeyRange};
use store_server::{KeyTarget, SERVICE_USER_PREFIX};
use tonic::codegen::http::HeaderValue;

use crate::views::context::{Context, may_select};

/// How many keys and prefixes of one Service a view renders. Instances with others are unknown.
const TARGETS_MAX: usize = 256;
/// Stands for the commands that a node of 0.6 may be running.
const UNLISTED: &str = "any command";

/// The reports of all nodes, by Service.
pub(super) struct Delivery<'a> {
    context: &'a Context,
    catalog: &'a Catalog,
    /// `None` if it may be out of date.
    image: Option<&'a Image>,
    reports: BTreeMap<&'a str, &'a Report>,
    missing: BTreeMap<&'a str, &'a str>,
    holders: BTreeMap<&'a str, Vec<(&'a str, &'a KeysHolder)>>,
}

/// The current tags of one Service, which are `None` where its read would fail.
struct Tags<'a> {
    image: Option<&'a Image>,
    caller: Caller,
    known: BTreeMap<KeyTarget, Option<HeaderValue>>,
}

impl<'a> Delivery<'a> {
    pub(super) fn new(context: &'a Context, catalog: &'a Catalog, fetched: &'a Fetched) -> Self {
        let reports =
            BTreeMap::from_iter(fetched.reports.iter().map(|(node, it)| (node.as_str(), it)));
        let mut holders = BTreeMap::<_, Vec<_>>::new();
        for (node, report) in &reports {
            for holder in report.keys.iter().flatten() {
                holders
                    .entry(&*holder.service)
                    .or_default()
                    .push((*node, holder));
            }
        }
        let missing = fetched.missing.iter();
        Self {
            context,
            catalog,
            image: context.image.as_ref().filter(|_| context.status.has_quorum),
            reports,
            missing: missing
                .map(|(node, reason)| (node.as_str(), &**reason))
                .collect(),
            holders,
        }
    }

    /// `None` for a Service without keys, or if no node was asked.
    pub(super) fn of(&self, service: &Service) -> Option<ServiceKeys> {
        let home = service.keys.as_ref().filter(|_| !self.reports.is_empty())?;
        let described = self.catalog.describe(service);
        let mut tags = Tags {
            image: self.image,
            caller: Caller::certified(&format!("{SERVICE_USER_PREFIX}{}", described.name)),
            known: BTreeMap::new(),
        };
        let holders = self
            .holders
            .get(&*described.name)
            .map_or(&[][..], Vec::as_slice);
        let mut instances = Vec::from_iter(holders.iter().map(|(node, it)| tags.row(node, it)));
        let mut unknown = |node: &str, id: &str| {
            let reason = match (self.missing.get(node), self.reports.get(node)) {
                (Some(reason), _) => format!("its node {reason}"),
                (_, Some(Report { keys: None, .. })) => {
                    "its node runs 0.6, which reports no keys".to_owned()
                }
                _ => "its node does not report it".to_owned(),
            };
            instances.push(KeysRow {
                node: node.to_owned(),
                id: id.to_owned(),
                reason: Some(reason),
                ..KeysRow::default()
            });
        };
        let mut registered = described.instances;
        registered.retain(|it| holders.iter().all(|(node, _)| *node != it.node));
        for (node, report) in self.reports.iter().filter(|(_, it)| it.keys.is_none()) {
            let may_run =
                (service.nodes.as_ref()).is_none_or(|it| may_select(it, node, self.context));
            for (id, instance) in old_commands(report, &described.name, may_run) {
                registered.retain(|it| Some(&*it.id) != instance);
                unknown(node, id);
            }
        }
        for instance in &registered {
            unknown(&instance.node, &instance.address);
        }
        instances.sort_by(|a, b| (&a.node, &a.id).cmp(&(&b.node, &b.id)));
        Some(ServiceKeys {
            prefix: home.prefix.clone(),
            instances,
        })
    }
}

/// The holders and instance ids in a report of 0.6, which omits commands without a port and Settings.
fn old_commands<'a>(
    report: &'a Report,
    service: &str,
    may_run: bool,
) -> Vec<(&'a str, Option<&'a str>)> {
    let running = (report.settings.iter()).filter(|it| it.service == service && !it.has_exited);
    let mut commands = Vec::from_iter(running.map(|it| (&*it.id, it.instance.as_deref())));
    if commands.is_empty() && may_run {
        commands.push((UNLISTED, None));
    }
    commands
}

/// Removes the names of keys that `team` may not read. The prefix itself is part of its config.
pub(super) fn redact(keys: &mut ServiceKeys, image: &Image, team: &Caller) {
    let may_read = |key: &str| {
        let range = if key.ends_with('/') {
            KeyRange::prefix(key.to_owned())
        } else {
            KeyRange::key(key.to_owned())
        };
        image.auth().check_read(team, &range).is_ok()
    };
    let ServiceKeys { prefix, instances } = keys;
    for row in instances {
        row.keys.retain(|it| it == prefix || may_read(it));
        if let Some(error) = row.last_error.as_mut().filter(|_| !may_read(prefix)) {
            error.message = format!("the details need `read` on the prefix {prefix}");
        }
    }
}

impl Tags<'_> {
    fn row(&mut self, node: &str, holder: &KeysHolder) -> KeysRow {
        let (state, reason) = match self.is_current(&holder.held) {
            Ok(true) => (KeysState::Current, None),
            Ok(false) if holder.follows => (KeysState::Behind, None),
            Ok(false) => (KeysState::Behind, Some("it does not follow its keys")),
            Err(reason) => (KeysState::Unknown, Some(reason)),
        };
        KeysRow {
            node: node.to_owned(),
            id: holder.id.clone(),
            state,
            follows: holder.follows,
            keys: Vec::from_iter(holder.held.iter().map(|it| it.key.clone())),
            since_ms: holder.held.iter().filter_map(|it| it.since_ms).max(),
            reason: reason.map(str::to_owned),
            last_error: holder.last_error.clone(),
        }
    }

    /// Fails with the reason why that is unknown.
    fn is_current(&mut self, held: &[HeldKeys]) -> Result<bool, &'static str> {
        const TOO_MANY: &str = "it reads too many separate keys";
        if held.is_empty() {
            return Err("it has read no keys over HTTP");
        }
        let image = self.image.ok_or("the store has no quorum")?;
        for keys in held {
            let target = KeyTarget {
                key: keys.key.clone(),
                values: keys.values.clone(),
            };
            if self.known.len() >= TARGETS_MAX && !self.known.contains_key(&target) {
                return Err(TOO_MANY);
            }
            let current =
                (self.known.entry(target)).or_insert_with_key(|it| it.tag(image, &self.caller));
            if current
                .as_ref()
                .zip(keys.tag.as_ref())
                .is_none_or(|(current, held)| current != held)
            {
                return Ok(false);
            }
        }
        (held.len() < KeysHolder::HELD_MAX)
            .then_some(true)
            .ok_or(TOO_MANY)
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::report::InstanceSettings;

    use super::*;

    #[test]
    fn an_old_node_that_lists_no_command_may_still_run_one() {
        let mut report = Report::default();
        assert_eq!(old_commands(&report, "a/shop", true), [(UNLISTED, None)]);
        assert_eq!(old_commands(&report, "a/shop", false), []);
        report.settings.push(InstanceSettings {
            service: "a/shop".into(),
            id: "pid 1".into(),
            instance: Some("i1".into()),
            ..InstanceSettings::default()
        });
        assert_eq!(
            old_commands(&report, "a/shop", true),
            [("pid 1", Some("i1"))]
        );
        assert_eq!(old_commands(&report, "a/blog", true), [(UNLISTED, None)]);
    }
}
