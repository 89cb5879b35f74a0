//! Keeps an image's key policies and key history up to date, and checks expectations.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{KEY_POLICY_PREFIX, is_application_key};
use smallvec::SmallVec;

use crate::auth::Caller;
use crate::command::keys::{Expectation, KeysOp, Moment};
use crate::command::{Command, Op, Proposal};
use crate::error::{CommandError, printable};
use crate::image::{Image, ImageMeta};
use crate::key_history::KeyHistory;
use crate::key_policy::KeyPolicy;
use crate::key_range::KeyRange;
use crate::prefixes::prefixes_of;
use crate::stored::SharedKeyValue;

impl Image {
    /// The policies, ordered by prefix.
    pub fn key_policies(&self) -> &[KeyPolicy] {
        &self.key_policies
    }

    /// The policies that cover a put in any branch of `command`.
    pub fn key_policies_for(&self, command: &Command) -> Vec<&KeyPolicy> {
        let mut indexes = BTreeSet::new();
        command.any_put(|put| {
            indexes.extend(covering(&self.key_policies, &put.key));
            false
        });
        Vec::from_iter(indexes.into_iter().map(|index| &self.key_policies[index]))
    }

    /// The versions that policies keep.
    pub fn key_history(&self) -> &KeyHistory {
        &self.key_history
    }

    /// The part of [`Image::resident_bytes`] that those versions use.
    pub fn key_history_bytes(&self) -> u64 {
        self.key_history.bytes()
    }

    /// Completes a rebuilt image.
    pub fn with_key_history(self, key_history: KeyHistory) -> Self {
        Self {
            key_history,
            ..self
        }
    }

    /// The current application keys in `range` that have no lease.
    pub fn unleased(&self, range: &KeyRange) -> impl Iterator<Item = &SharedKeyValue> {
        self.live(range)
            .filter(|kv| kv.lease == 0 && is_application_key(kv.key()))
    }

    /// Checks or applies the operation that accompanies a command.
    pub(crate) fn apply_keys_op(&mut self, proposal: &Proposal) -> Result<(), CommandError> {
        match proposal.keys.as_deref() {
            None => {}
            Some(_) if !self.rules().keeps_key_history => {}
            Some(KeysOp::Expect(expected)) => {
                self.check_expectation(expected, &proposal.command)?
            }
            Some(op) => {
                self.auth.check_root(&proposal.caller)?;
                self.key_history.apply(op, self.rules());
            }
        }
        Ok(())
    }

    fn check_expectation(
        &self,
        expected: &Expectation,
        command: &Command,
    ) -> Result<(), CommandError> {
        let changed = |key: &[u8]| Err(CommandError::KeyChanged(printable(key)));
        let Command::Txn(txn) = command else {
            return Ok(());
        };
        for (op, revision) in txn.success.iter().zip(&expected.mod_revisions) {
            let key = match op {
                Op::Put(put) => &put.key,
                Op::Delete(delete) => delete.range.start(),
                Op::Range(_) | Op::Txn(_) => continue,
            };
            if self.get(key).map_or(0, |kv| kv.mod_revision) != *revision {
                return changed(key);
            }
        }
        let Some(unchanged) = &expected.unchanged else {
            return Ok(());
        };
        let mut count = 0;
        for kv in self.unleased(&KeyRange::prefix(unchanged.prefix.clone())) {
            if kv.mod_revision > unchanged.revision {
                return changed(kv.key());
            }
            count += 1;
        }
        if count != unchanged.count {
            return changed(&unchanged.prefix);
        }
        Ok(())
    }

    /// Accounts for what `proposal` has changed since `before`.
    pub(crate) fn follow_policies(&mut self, before: ImageMeta, proposal: &Proposal, time_ms: u64) {
        if !self.key_policies.is_empty() || !self.key_history.scopes().is_empty() {
            self.record_events(before.revision, proposal, time_ms);
        }
        if before.version != self.meta.version && !self.rules().keeps_messages {
            self.key_history.drop_messages();
        }
        // The cut-over of an import starts from an image without policies.
        if (before.config_revision, before.version)
            != (self.meta.config_revision, self.meta.version)
            || matches!(proposal.command, Command::Import(_))
        {
            self.load_policies();
            let revision = self.revision();
            if !self.rules().keeps_key_history {
                self.key_history = KeyHistory::default();
            } else {
                self.key_history
                    .follow(&self.key_policies, Moment { revision, time_ms });
            }
        }
    }

    fn record_events(&mut self, after: i64, proposal: &Proposal, time_ms: u64) {
        let author = proposal.author.clone().or_else(|| match &proposal.caller {
            Caller::User { name, .. } => Some(name.as_str().into()),
            Caller::Anonymous | Caller::Internal => None,
        });
        let rules = self.rules();
        let message = match proposal.keys.as_deref() {
            Some(KeysOp::Expect(expected)) if rules.keeps_messages => expected.message.as_ref(),
            _ => None,
        };
        for index in self.position(after + 1)..self.history.len() {
            let changes = &self.history[index];
            let moment = Moment {
                revision: changes.revision,
                time_ms,
            };
            for event in &changes.events {
                self.key_history
                    .record(event, moment, author.as_ref(), message, rules);
                for index in covering(&self.key_policies, event.kv.key()) {
                    let policy = &mut Arc::make_mut(&mut self.key_policies)[index];
                    policy.size += size(&event.kv);
                    policy.size -= event.prev.as_ref().map_or(0, size);
                }
            }
        }
    }

    /// Derives the policies from the config. Only a new prefix is scanned for its size.
    pub(crate) fn load_policies(&mut self) {
        let known = || self.key_policies.iter();
        let load = |source: &SharedKeyValue| {
            if let Some(same) = known().find(|it| it.source == *source) {
                return Some(same.clone());
            }
            let policy = KeyPolicy::parse(source)?;
            let range = KeyRange::prefix(policy.prefix.clone());
            let size = match known().find(|it| it.prefix == policy.prefix) {
                Some(earlier) => earlier.size,
                None => self
                    .live(&range)
                    .filter(|kv| policy.covers(kv.key()))
                    .map(size)
                    .sum(),
            };
            Some(KeyPolicy { size, ..policy })
        };
        let mut policies: Vec<_> = self
            .live(&KeyRange::prefix(KEY_POLICY_PREFIX))
            .filter_map(load)
            .collect();
        policies.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        self.key_policies = Arc::new(policies);
    }
}

/// The indexes of the policies that cover `key`.
fn covering(policies: &[KeyPolicy], key: &[u8]) -> SmallVec<usize, 4> {
    let matching = prefixes_of(policies, key, |it| &it.prefix);
    matching.filter(|it| policies[*it].covers(key)).collect()
}

fn size(kv: &SharedKeyValue) -> u64 {
    match kv.is_tombstone() {
        true => 0,
        false => (kv.key().len() + kv.value().len()) as u64,
    }
}
