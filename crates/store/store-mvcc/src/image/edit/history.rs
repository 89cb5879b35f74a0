//! Adds the [config history](crate::config_history) of a change to its revision.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision, INTERNAL_PREFIX};

use super::Edit;
use crate::command::history::VersionOp;
use crate::command::{Op, PutOp};
use crate::config_history::{self, RECORD_PREFIX, SPAN_KEY, Span};
use crate::image::Image;
use crate::key_range::KeyRange;
use crate::key_value::KeyValue;

impl Image {
    /// The number of keys that a read of all keys returns, which leaves out the config history.
    pub fn visible_len(&self) -> usize {
        let internal = KeyRange::prefix(INTERNAL_PREFIX);
        let hidden = self
            .live(&internal)
            .filter(|kv| config_history::is_protected(kv.key()))
            .count();
        self.len() - hidden
    }

    /// The oldest config revision whose config can be rebuilt from the config history. That is the
    /// current one if the latest change was not recorded.
    pub fn oldest_config_revision(&self) -> ConfigRevision {
        let span = self.get(SPAN_KEY.as_bytes());
        match span.and_then(|kv| Span::parse(kv.value())) {
            Some(span) if span.through == self.config_revision() => span.since,
            _ => self.config_revision(),
        }
    }
}

impl Edit<'_> {
    /// Records the changes made so far, if the proposal requests that. `succeeded` selects the
    /// branch.
    pub(crate) fn record(&mut self, succeeded: bool) {
        let Some(history) = self.history else {
            return;
        };
        let version = match succeeded {
            true => &history.success,
            false => &history.failure,
        };
        self.is_version = version.is_some();
        if !self.changes_config() {
            return;
        }
        let mut span = Span {
            since: self.image.oldest_config_revision(),
            through: ConfigRevision(self.image.config_revision().0 + 1),
        };
        if let Some(version) = version {
            self.add_version(span.through, version);
            span.since = span.since.max(version.trim_through).min(span.through);
        }
        self.write(SPAN_KEY.into(), span.encode());
    }

    fn add_version(&mut self, number: ConfigRevision, version: &VersionOp) {
        for range in config_history::keys_through(version.trim_through) {
            let keys: Vec<Bytes> = self.image.live(&range).map(|kv| kv.shared_key()).collect();
            keys.into_iter().for_each(|key| self.delete_key(&key));
        }
        if version.trim_through < number {
            self.copy_previous_values(number);
            let note = Bytes::copy_from_slice(&version.note);
            self.write(config_history::note_key(number), note);
        }
        for op in &version.records.success {
            self.write_record(op);
        }
    }

    fn copy_previous_values(&mut self, number: ConfigRevision) {
        let changed = self.events.iter().filter_map(|event| {
            let resource = event.kv.key().strip_prefix(CONFIG_PREFIX.as_bytes())?;
            let previous = event.prev.as_ref().map(|kv| kv.shared_value());
            let previous = previous.unwrap_or_default();
            let key = config_history::previous_key(number, resource);
            (previous != event.kv.value()).then_some((key, previous))
        });
        for (key, previous) in changed.collect::<Vec<_>>() {
            self.write(key, previous);
        }
    }

    /// Skips what is not a record, and a second write of a key, which a revision cannot hold.
    fn write_record(&mut self, op: &Op) {
        let is_writable = |key: &Bytes| {
            key.starts_with(RECORD_PREFIX.as_bytes())
                && self.events.iter().all(|event| event.kv.key() != *key)
        };
        match op {
            Op::Put(put) if is_writable(&put.key) => {
                self.put(&PutOp::new(put.key.clone(), put.value.clone()));
            }
            Op::Delete(delete) if is_writable(delete.range.start()) => {
                if let Some(key) = self
                    .image
                    .get(delete.range.start())
                    .map(|kv| kv.shared_key())
                {
                    self.delete_key(&key);
                }
            }
            _ => {}
        }
    }

    /// Puts a key. A large `value` is not copied, so it must not share a request's buffer.
    fn write(&mut self, key: Bytes, value: Bytes) {
        let kv = super::successor(self.image.get(&key), key, self.next_id());
        self.replace(KeyValue { value, ..kv }.into());
    }
}
