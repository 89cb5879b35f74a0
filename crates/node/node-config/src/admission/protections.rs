//! Completes the puts of a change, so that taking a permission away lifts no protection.

use proxy_config::compiled::Edition;
use proxy_config::{ConfigSet, ResourceId, Validated};
use store_mvcc::{Image, Op};
use store_server::AdmissionError;

use super::refusal;
use crate::edition;
use crate::history::ChangeRequest;
use crate::kept::Kept;
use crate::staging::record;

/// The version that can store a withdrawal.
const WITHDRAWAL_SINCE: model::Version = model::Version { major: 0, minor: 6 };

pub(super) struct Protections<'a> {
    image: &'a Image,
    kept: Kept<'a>,
    records_withdrawals: bool,
}

impl<'a> Protections<'a> {
    pub(super) fn new(image: &'a Image, request: &ChangeRequest) -> Self {
        let ended = request.delivery.ends_rollout();
        let ended = ended.then(|| record::current(image)).flatten();
        let mut kept = Kept::new(image, ended.as_ref().map(record::Current::version));
        let is_rollback = request.delivery.is_rollback();
        if is_rollback || request.restored.is_some() {
            kept = kept.without_edition();
        }
        Self {
            image,
            kept,
            // A rollback must not be refused, and the end of a roll-out restores what ran before.
            records_withdrawals: !is_rollback
                || (ended.is_none() && image.cluster_version() >= WITHDRAWAL_SINCE),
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
        let mut has_changed = false;
        for resource in after.withdrawals_since(before) {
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
