//! Completes the puts of a change, so that taking a permission away lifts no protection.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::{ConfigRevision, Version};
use proxy_config::compiled::Edition;
use proxy_config::{ConfigSet, Kind, ResourceId, Validated};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, Op};
use store_server::AdmissionError;

use super::refusal;
use crate::edition;
use crate::history::{self, ChangeRequest};
use crate::kept::Kept;
use crate::staging::record;

/// The version that can store a withdrawal.
const WITHDRAWAL_SINCE: Version = Version { major: 0, minor: 6 };

pub(super) struct Protections<'a> {
    image: &'a Image,
    kept: Kept<'a>,
    records_withdrawals: bool,
    restored: Option<ConfigRevision>,
}

impl<'a> Protections<'a> {
    /// `oldest` is the version of the oldest live node. The cluster version counts only servers.
    pub(super) fn new(image: &'a Image, request: &ChangeRequest, oldest: Option<Version>) -> Self {
        let ended = request.delivery.ends_rollout();
        let ended = ended.then(|| record::current(image)).flatten();
        let mut kept = Kept::new(image, ended.as_ref().map(record::Current::version));
        let is_rollback = request.delivery.is_rollback();
        if is_rollback || request.restored.is_some() {
            kept = kept.without_edition();
        }
        let is_known = image.cluster_version() >= WITHDRAWAL_SINCE
            && oldest.is_none_or(|it| it >= WITHDRAWAL_SINCE);
        Self {
            image,
            kept,
            restored: request.restored,
            // No node may refuse a rollback, and the end of a roll-out restores what ran before.
            records_withdrawals: !is_rollback || (ended.is_none() && is_known),
        }
    }

    /// Adds what each put keeps of the resource that it replaces.
    pub(super) fn keep(&self, ops: &mut [Op]) {
        for op in ops {
            if let Op::Put(put) = op
                && !put.ignore_value
                && let Some(value) = self.kept.value(&put.key, Some(put.value.clone()))
            {
                put.value = value;
            }
        }
    }

    /// Records in the puts which namespaces lose a consent that they use. Returns whether any does.
    pub(super) fn withdraw(&self, ops: &mut [Op], [before, after]: [&Validated; 2]) -> bool {
        if !self.records_withdrawals
            || edition::of_next(self.image, after.resources()) < Edition::V0_5
        {
            return false;
        }
        let withdrawals = after.withdrawals_since(before);
        if withdrawals.is_empty() || self.restores_every_route(ops) {
            return false;
        }
        let mut has_changed = false;
        for resource in withdrawals {
            let key = resource.key();
            for op in ops.iter_mut() {
                if let Op::Put(put) = op
                    && put.key == key
                    && !put.ignore_value
                {
                    put.value = resource.canonical_json().into();
                    has_changed = true;
                }
            }
        }
        has_changed
    }

    /// Whether a rollback leaves only the routes of its version. Those ran without the consent.
    fn restores_every_route(&self, ops: &[Op]) -> bool {
        let current = self.image.config_revision();
        let differences =
            (self.restored).and_then(|it| history::diff(self.image, current, it).ok());
        let puts = ops.iter().filter_map(|op| match op {
            Op::Put(put) => Some(&put.key),
            _ => None,
        });
        let puts = BTreeSet::from_iter(puts);
        let is_restored = |key: &Bytes| {
            let is_deleted = |op: &Op| matches!(op, Op::Delete(it) if it.range.contains(key));
            puts.contains(key) || ops.iter().any(is_deleted)
        };
        differences.is_some_and(|all| {
            all.iter().all(|it| {
                let kind = it.id().map(|id| id.kind);
                !matches!(kind, Some(Kind::VirtualHost | Kind::Listener)) || is_restored(&it.key)
            })
        })
    }

    /// A delete cannot leave a part of the Defaults behind.
    pub(super) fn check_delete(&self, after: &ConfigSet) -> Result<(), AdmissionError> {
        let id = ResourceId::defaults();
        if after.resource(&id).is_some() || !self.kept.needs_defaults() {
            return Ok(());
        }
        Err(refusal(&format!(
            "{id}: deleting it would lower the edition or lift the restrictions of namespaces; \
             use `skein config delete`, which keeps both, or first write the lower `edition` and \
             `restricted: false`"
        )))
    }
}

/// Gives the refusal of a downgrade a remedy that works: omitting a withdrawal keeps it.
pub(super) fn explain_downgrade(error: &mut Diagnostic) {
    if error.path.starts_with("withdrawn_namespaces") {
        error.remedy = "delete that namespace's routes to it, add the namespace to \
                        `edge_namespaces`, and remove it again"
            .to_owned();
    }
}

#[cfg(test)]
mod tests {
    use node_trust::secrets::data_keys::DataKeys;
    use proxy_config::{parse_documents, validate_config};
    use store_mvcc::{Command, Machine, Proposal, PutOp, SetVersionOp};
    use store_server::Admission;

    use super::*;
    use crate::admission::ConfigAdmission;
    use crate::cache::ConfigCache;
    use crate::history::Delivery;

    const PREVIOUS: Version = Version { major: 0, minor: 5 };

    fn set_version(version: Version, downgrade: bool) -> Command {
        Command::SetClusterVersion(SetVersionOp { version, downgrade })
    }

    fn upgraded() -> Machine {
        let mut machine = Machine::new();
        let upgrade = Proposal::internal(set_version(WITHDRAWAL_SINCE, false));
        machine.apply(&upgrade).result.unwrap();
        machine
    }

    fn cluster(fields: &str) -> String {
        format!("{{kind: Cluster, namespace: pay, name: psp, endpoints: ['a.test:1'], {fields}}}")
    }

    fn put(document: &str) -> PutOp {
        let resource = parse_documents("", document).unwrap().remove(0);
        PutOp::new(resource.key(), resource.canonical_json())
    }

    #[test]
    fn a_rollback_stores_no_withdrawal_that_an_older_agent_would_refuse() {
        let host = "{kind: VirtualHost, namespace: shop, name: web, domains: [shop.test], \
                    routes: [{to: pay/psp}]}";
        let [shared, private] = ["edge_namespaces: [shop]", "edge_namespaces: []"].map(cluster);
        let [before, after] = [&shared, &private].map(|cluster| {
            let mut set = ConfigSet::default();
            let text = format!("[{{kind: Defaults, edition: v0.5}}, {host}, {cluster}]");
            for resource in parse_documents("", &text).unwrap() {
                set.insert(resource);
            }
            validate_config(&set).unwrap()
        });
        let request = ChangeRequest {
            delivery: Delivery::Rollback,
            ..ChangeRequest::default()
        };
        let image = upgraded().image();
        for (oldest, is_stored) in [(PREVIOUS, false), (WITHDRAWAL_SINCE, true)] {
            let protections = Protections::new(&image, &request, Some(oldest));
            let mut ops = [Op::Put(put(&private))];
            assert_eq!(protections.withdraw(&mut ops, [&before, &after]), is_stored);
        }
    }

    #[test]
    fn a_withdrawal_blocks_a_downgrade_until_its_remedy_is_followed() {
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let mut machine = upgraded();
        let mut downgrade_after = |fields: &str| {
            let (image, write) = (machine.image(), Command::Put(put(&cluster(fields))));
            let proposal = Proposal {
                config_guard: Some(image.config_revision()),
                ..Proposal::new(admission.admit(&image, write).unwrap())
            };
            machine.apply(&proposal).result.unwrap();
            admission.admit(&machine.image(), set_version(PREVIOUS, true))
        };
        for fields in ["withdrawn_namespaces: [shop]", "edge_namespaces: []"] {
            let message = downgrade_after(fields).unwrap_err().message;
            assert!(message.contains("to `edge_namespaces`"), "{message}");
        }
        for fields in ["edge_namespaces: [shop]", "edge_namespaces: []"] {
            downgrade_after(fields).unwrap();
        }
    }
}
