//! Records: the node's own replicated state, such as identities and managed certificates.
//!
//! Each is a key below `/skein/internal/`, with a public JSON value and optionally a secret that is
//! sealed under the data key. Records are not config, and have no config revision. Keys in this
//! module are relative to the prefix.

use std::collections::BTreeMap;

use model::INTERNAL_PREFIX;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store_mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteOp, Image, KeyRange, Op, PutOp,
    SharedKeyValue, TxnOp,
};

/// The record of the TLS ticket keys. A leader that cannot decrypt it replaces it.
pub const TICKET_KEYS: &str = "tls/ticket-keys";

/// Records by key.
pub type RecordSet = BTreeMap<String, Record>;

/// One record. Its JSON form is what the store holds, and omits the revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The store revision of its last change.
    #[serde(skip)]
    pub revision: i64,
    pub value: serde_json::Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<PrivateKey>,
}

impl Record {
    /// The public value, unless it has another shape.
    pub fn decode<T: DeserializeOwned>(&self) -> Option<T> {
        T::deserialize(&self.value).ok()
    }

    pub(super) fn parse(kv: &SharedKeyValue) -> Option<Self> {
        Some(Self {
            revision: kv.mod_revision,
            ..serde_json::from_slice(kv.value()).ok()?
        })
    }
}

/// The name that a record's secret is sealed for. No Secret has it, because a namespace cannot
/// contain `/`, so a user who may write config cannot present the secret as their own.
pub fn sealing_name(key: &str) -> ResourceName {
    ResourceName {
        namespace: INTERNAL_PREFIX.trim_end_matches('/').into(),
        name: key.into(),
    }
}

/// The record with this key.
pub fn get(image: &Image, key: &str) -> Option<Record> {
    Record::parse(image.get(store_key(key).as_bytes())?)
}

/// The records whose keys start with `prefix`.
pub fn list(image: &Image, prefix: &str) -> RecordSet {
    let range = KeyRange::prefix(store_key(prefix));
    let records = image.live(&range).filter_map(|kv| {
        let key = str::from_utf8(&kv.key()[INTERNAL_PREFIX.len()..]).ok()?;
        Some((key.to_owned(), Record::parse(kv)?))
    });
    records.collect()
}

/// Whether any record below `prefix` differs between two images. The cost depends on the writes
/// between them, unless those are compacted.
pub fn changed(before: &Image, after: &Image, prefix: &str) -> bool {
    let prefix = store_key(prefix);
    match after.changes_since(before.revision() + 1) {
        Ok(revisions) if before.revision() <= after.revision() => revisions
            .flat_map(|changes| &changes.events)
            .any(|event| event.kv.key().starts_with(prefix.as_bytes())),
        _ => {
            let range = KeyRange::prefix(prefix);
            !before.live(&range).eq(after.live(&range))
        }
    }
}

pub(super) fn store_key(key: &str) -> String {
    format!("{INTERNAL_PREFIX}{key}")
}

/// An atomic change of records. It may write each key once.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Change {
    compares: Vec<Compare>,
    ops: Vec<Op>,
}

impl Change {
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the change only if the record was last changed at `revision`, or is absent for 0.
    pub fn expect(mut self, key: &str, revision: i64) -> Self {
        self.compares.push(Compare {
            range: KeyRange::key(store_key(key)),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(revision),
        });
        self
    }

    /// Creates or replaces a record. `secret` must be sealed for `key`.
    pub fn put(mut self, key: &str, value: &impl Serialize, secret: Option<PrivateKey>) -> Self {
        let is_sealed = |secret: &PrivateKey| secret.sealed().is_some();
        assert!(
            secret.as_ref().is_none_or(is_sealed),
            "the secret of {key} is not sealed"
        );
        let record = Record {
            revision: 0,
            value: serde_json::to_value(value).expect("records are plain data"),
            secret,
        };
        let json = serde_json::to_vec(&record).expect("a JSON value can be written");
        self.ops.push(Op::Put(PutOp::new(store_key(key), json)));
        self
    }

    pub fn delete(mut self, key: &str) -> Self {
        let range = KeyRange::key(store_key(key));
        self.ops.push(Op::Delete(DeleteOp::new(range)));
        self
    }

    /// Whether it writes nothing.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub fn into_command(self) -> Command {
        Command::Txn(self.into_txn())
    }

    pub fn into_txn(self) -> TxnOp {
        TxnOp {
            compares: self.compares,
            success: self.ops,
            failure: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal};

    use super::*;

    fn apply(machine: &mut Machine, command: Command) -> Image {
        machine.apply(&Proposal::internal(command)).result.unwrap();
        machine.image()
    }

    #[test]
    fn a_change_applies_only_to_the_expected_revision() {
        let mut machine = Machine::new();
        let create = |value: u8| Change::new().expect("a/1", 0).put("a/1", &value, None);
        apply(&mut machine, create(1).into_command());
        let image = apply(&mut machine, create(2).into_command());
        let record = get(&image, "a/1").unwrap();
        assert_eq!(record.decode(), Some(1));
        assert_eq!(
            list(&image, "a/"),
            [("a/1".to_owned(), record.clone())].into()
        );

        let delete = Change::new().expect("a/1", record.revision).delete("a/1");
        assert_eq!(
            get(&apply(&mut machine, delete.into_command()), "a/1"),
            None
        );
    }

    #[test]
    fn detects_changes_with_and_without_history() {
        let mut machine = Machine::new();
        let empty = machine.image();
        let first = apply(
            &mut machine,
            Change::new().put("a/1", &1, None).into_command(),
        );
        apply(&mut machine, Command::Put(PutOp::new("x", "")));
        let later = apply(&mut machine, Command::Put(PutOp::new("y", "")));
        let revision = later.revision();
        let compacted = apply(&mut machine, Command::Compact { revision });
        for after in [&first, &later, &compacted] {
            assert!(changed(&empty, after, "a/") && changed(after, &empty, "a/"));
            assert!(!changed(&empty, after, "b/") && !changed(&first, after, "a/"));
        }
    }
}
