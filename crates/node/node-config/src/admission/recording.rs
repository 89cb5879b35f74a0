//! Decides which version a validated change makes, and passes it through the roll-out gate.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use model::{CONFIG_PREFIX, INTERNAL_PREFIX, MODULE_PREFIX};
use node_base::state::records::Change;
use proxy_config::ConfigSet;
use store_mvcc::{Command, Compare, HistoryOp, Image, KeyRange, Op, VersionOp, touches_config};
use store_server::AdmissionError;

use super::overtaking::Overtaking;
use super::{Branch, is_config, refusal};
use crate::history::{
    self, ChangeRequest, Delivery, Difference, Origin, Retention, UNDO_BYTES_MAX, Version,
};
use crate::staging::gate::{self, Proposed};
use crate::staging::record;
use crate::{migration, plugins};

/// The circumstances of one change.
pub(super) struct Recording<'a> {
    pub(super) image: &'a Image,
    pub(super) request: &'a ChangeRequest,
    pub(super) retention: Retention,
}

impl Recording<'_> {
    /// Rejects a request that was planned from another config.
    pub(super) fn check_request(&self) -> Result<(), AdmissionError> {
        let (image, request) = (self.image, self.request);
        if request.base.is_some_and(|it| it != image.config_revision()) {
            return Err(refusal("the config has changed in the meantime; try again"));
        }
        Ok(())
    }

    /// How `command` is recorded. `branches` are its success and failure branch.
    pub(super) fn history(
        &self,
        command: &Command,
        branches: &[Branch],
    ) -> Result<Option<HistoryOp>, AdmissionError> {
        let Some(success) = branches.first() else {
            return Ok(None);
        };
        let is_ending = self.request.delivery.ends_rollout();
        // It needs a version for its records, even if the config stays as it is.
        let is_migration = self.request.delivery == Delivery::Migration;
        if !is_ending && command.writes_below(MODULE_PREFIX.as_bytes()) {
            self.check_modules_of_active_rollout(branches)?;
        }
        // A delete that misses the config may still cover the history, which it must skip.
        let covers_history = command.writes_below(INTERNAL_PREFIX.as_bytes());
        if !is_ending && !is_migration && !touches_config(command) && !covers_history {
            return Ok(None);
        }
        // Ending a roll-out is audited, even if the config stays as it is.
        let ends_rollout = is_ending && record::current(self.image).is_some();
        let compares: &[Compare] = match command {
            Command::Txn(txn) => &txn.compares,
            _ => &[],
        };
        let failure = branches
            .get(1)
            .map(|branch| self.version(branch, compares, false));
        Ok(Some(HistoryOp {
            success: self.version(success, compares, ends_rollout || is_migration)?,
            failure: failure.transpose()?.flatten(),
        }))
    }

    /// Whether the branch starts a roll-out in stages, provided that it makes a version.
    pub(super) fn is_staged(&self, branch: &Branch) -> bool {
        gate::is_staged(&self.proposed(branch, &self.request.author.to_string()))
    }

    fn version(
        &self,
        branch: &Branch,
        compares: &[Compare],
        is_required: bool,
    ) -> Result<Option<VersionOp>, AdmissionError> {
        let (image, request) = (self.image, self.request);
        let differences = differences(image, &branch.ops);
        if differences.is_empty() && !is_required {
            return Ok(None);
        }
        let author = request.author.to_string();
        let proposed = self.proposed(branch, &author);
        let mut version = Version::next(image, request, &differences, proposed.now);
        if gate::is_staged(&proposed) {
            version.origin = Origin::Staged;
        }
        let records = self.records(branch, compares, &differences, &proposed, &version)?;
        let is_dispensable = records.is_empty() && !request.delivery.is_rollback();
        let trim_through = if is_dispensable && self.retention.would_keep_full(image, &version) {
            version.number
        } else {
            self.retention.trim_through(image, &version)
        };
        Ok(Some(VersionOp {
            note: version.note().into(),
            trim_through,
            records: migration::record(records, image, request.delivery).into_txn(),
        }))
    }

    /// The changes to the records of roll-outs that are committed with `version`.
    fn records(
        &self,
        branch: &Branch,
        compares: &[Compare],
        differences: &[Difference],
        proposed: &Proposed<'_>,
        version: &Version,
    ) -> Result<Change, AdmissionError> {
        let (image, request) = (self.image, self.request);
        if request.delivery.ends_rollout() || request.delivery == Delivery::Migration {
            return gate::admit(image, proposed);
        }
        if let Some(current) = record::current(image) {
            let overtaking = Overtaking {
                image,
                request,
                branch,
                compares,
                differences,
                is_staged: version.origin == Origin::Staged,
                trims_rollout: self.retention.trim_through(image, version) >= current.version(),
            };
            if let Some(records) = overtaking.admit(&current)? {
                return Ok(records);
            }
        }
        let records = gate::admit(image, proposed)?;
        if !records.is_empty() {
            check_revertible(image, branch, differences)?;
        }
        Ok(records)
    }

    fn proposed<'a>(&'a self, branch: &'a Branch, author: &'a str) -> Proposed<'a> {
        Proposed {
            delivery: self.request.delivery,
            author,
            message: &self.request.message,
            accepted: &self.request.accepted,
            before: &branch.before,
            after: &branch.after,
            now: SystemTime::now(),
        }
    }

    /// Waiting nodes run the plugins from before the staged version, and a revert restores them.
    fn check_modules_of_active_rollout(&self, branches: &[Branch]) -> Result<(), AdmissionError> {
        let Some(current) = record::current(self.image) else {
            return Ok(());
        };
        let previous = history::previous_values(self.image, current.version());
        let previous = previous.into_iter().flatten();
        let replaced = previous.filter_map(|(key, value)| Some((key, value?, 0)));
        let replaced = ConfigSet::from_pairs(replaced);
        let mut branches = branches.iter();
        branches.try_for_each(|branch| check_modules(self.image, branch, &replaced))
    }
}

/// Rejects starting a roll-out that could not be reverted.
fn check_revertible(
    image: &Image,
    branch: &Branch,
    differences: &[Difference],
) -> Result<(), AdmissionError> {
    if differences
        .iter()
        .map(Difference::undo_bytes)
        .sum::<usize>()
        > UNDO_BYTES_MAX
    {
        return Err(refusal(&format!(
            "the change replaces more than {} MiB of config, which could not be reverted at once; \
             split it, or use --all-now",
            UNDO_BYTES_MAX >> 20
        )));
    }
    check_modules(image, branch, &branch.before)
}

fn check_modules(image: &Image, branch: &Branch, needed: &ConfigSet) -> Result<(), AdmissionError> {
    if plugins::admission::check_chunk_writes(image, &branch.ops, needed).is_empty() {
        return Ok(());
    }
    Err(refusal(
        "the write would change or delete a plugin's module that a revert needs; do that after \
         the roll-out",
    ))
}

/// The effect of `ops` on the config, by key. Nested transactions cannot write config.
fn differences(image: &Image, ops: &[Op]) -> Vec<Difference> {
    let mut written: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    let config = KeyRange::prefix(CONFIG_PREFIX);
    for op in ops {
        match op {
            Op::Put(put) if is_config(&put.key) && !put.ignore_value => {
                written.insert(put.key.clone(), Some(put.value.clone()));
            }
            Op::Delete(delete) if delete.range.intersects(&config) => {
                let keys = image.live(&delete.range).map(|kv| kv.key());
                written.extend(
                    keys.filter(|key| is_config(key))
                        .map(|key| (Bytes::copy_from_slice(key), None)),
                );
            }
            Op::Range(_) | Op::Put(_) | Op::Delete(_) | Op::Txn(_) => {}
        }
    }
    let differences = written.into_iter().map(|(key, after)| Difference {
        before: image.get(&key).map(|kv| kv.shared_value()),
        key,
        after,
    });
    differences.filter(Difference::has_effect).collect()
}
