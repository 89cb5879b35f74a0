//! Compares the entity tags that instances hold with the keys in this server's store.

use std::collections::BTreeMap;

use mesh_report::report::Report;
use mesh_report::view::{HeldKeys, KeysHolder, KeysRow, KeysState, ServiceKeys};
use node_mesh::reports::Fetched;
use node_services::catalog::Catalog;
use proxy_config::compiled::Service;
use store_mvcc::{Caller, Image};
use store_server::{KeyTarget, SERVICE_USER_PREFIX};
use tonic::codegen::http::HeaderValue;

use crate::views::context::Context;

/// How many keys and prefixes of one Service a view renders. Instances with others are unknown.
const TARGETS_MAX: usize = 256;

/// The reports of all nodes, by Service.
pub(super) struct Delivery<'a> {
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
            let commands = report.settings.iter();
            let commands = Vec::from_iter(
                commands.filter(|it| it.service == described.name && !it.has_exited),
            );
            for command in &commands {
                registered.retain(|it| Some(&it.id) != command.instance.as_ref());
                unknown(node, &command.id);
            }
            // A command without a port and without Settings has no row of its own.
            let is_listed = !commands.is_empty() || registered.iter().any(|it| it.node == *node);
            if !is_listed && report.running_services.contains(&service.name.to_string()) {
                unknown(node, "a command");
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
