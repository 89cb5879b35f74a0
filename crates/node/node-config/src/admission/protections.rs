//! Completes the puts of a change, so that taking a permission away lifts no protection.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::ConfigRevision;
use proxy_config::migration::{edition_error, edition_in, named_edition};
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, ResourceId, Validated};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, Op};
use store_server::AdmissionError;

use super::{refusal, reject_any};
use crate::history::{self, ChangeRequest};
use crate::kept::Kept;
use crate::staging::record;

pub(super) struct Protections<'a> {
    image: &'a Image,
    kept: Kept<'a>,
    records_withdrawals: bool,
    is_restoring: bool,
    restored: Option<ConfigRevision>,
}

impl<'a> Protections<'a> {
    pub(super) fn new(image: &'a Image, request: &ChangeRequest) -> Self {
        let ended = request.delivery.ends_rollout();
        let ended = ended.then(|| record::current(image)).flatten();
        let mut kept = Kept::new(image, ended.as_ref().map(record::Current::version));
        let is_rollback = request.delivery.is_rollback();
        let is_restoring = is_rollback || request.restored.is_some();
        if is_restoring {
            kept = kept.without_settings();
        }
        Self {
            image,
            kept,
            restored: request.restored,
            is_restoring,
            // The end of a roll-out restores what ran before.
            records_withdrawals: !is_rollback || ended.is_none(),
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
        if !self.records_withdrawals {
            return false;
        }
        let mut withdrawals = after.withdrawals_since(before);
        // A Service that only omits the list is refused instead. The migration may have written it.
        withdrawals.retain(|resource| {
            let omits_list =
                matches!(&resource.spec, Spec::Service(spec) if spec.edge_namespaces.is_none());
            self.is_restoring || !omits_list || !after.resources().is_covered(&resource.id())
        });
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

    /// Checks the Defaults of a change between two stored configs.
    pub(super) fn check_defaults(
        &self,
        [before, after]: [&ConfigSet; 2],
    ) -> Result<(), AdmissionError> {
        let id = ResourceId::defaults();
        // A delete cannot leave a part of the Defaults behind.
        if after.resource(&id).is_none() && self.kept.defaults().is_some() {
            return Err(refusal(&format!(
                "{id}: deleting it would open ports or files, or lift the restrictions of \
                 namespaces; use `skein config delete`, which keeps those settings, or first set \
                 them to `true` and write `restricted: false`"
            )));
        }
        // An older edition that is in use stays valid until the migration has removed it.
        let is_in_use = || {
            let kept = self.kept.defaults();
            [named_edition(before), kept.as_ref().and_then(edition_in)]
                .contains(&named_edition(after))
        };
        let error = edition_error(after).filter(|_| !self.is_restoring && !is_in_use());
        reject_any(error.as_slice())
    }
}

/// Gives the refusal of a downgrade a remedy that works, where omitting the field does not.
pub(super) fn explain_downgrade(error: &mut Diagnostic) {
    if matches!(&*error.path, "bind_ipv6" | "links_leave_root") {
        error.remedy =
            "set it to `true`, which opens what it closes, and then remove it".to_owned();
    } else if error.path == "nodes" {
        error.remedy = "select the nodes by their names or labels instead".to_owned();
    }
}
