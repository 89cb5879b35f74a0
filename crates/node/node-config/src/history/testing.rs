//! A state machine that records versions, without validating the config.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use model::CONFIG_PREFIX;
use store_mvcc::{Command, HistoryOp, KeyRange, Machine, Proposal, TxnOp, VersionOp};

use crate::history::difference::Difference;
use crate::history::request::ChangeRequest;
use crate::history::undo::operations;
use crate::history::version::Version;

#[derive(Default)]
pub struct Recorder {
    pub machine: Machine,
}

impl Recorder {
    /// Replaces the config in one version, and trims nothing.
    pub fn set(&mut self, config: &BTreeMap<Bytes, Bytes>) {
        self.set_trimming(config, |_| Default::default());
    }

    pub fn set_trimming(
        &mut self,
        config: &BTreeMap<Bytes, Bytes>,
        trim_through: impl Fn(&Version) -> model::ConfigRevision,
    ) {
        let image = self.machine.image();
        let range = KeyRange::prefix(CONFIG_PREFIX);
        let deleted = image.live(&range).map(|kv| kv.key());
        let deleted = deleted.filter(|key| !config.contains_key(*key));
        let differences = config
            .keys()
            .map(|key| &key[..])
            .chain(deleted)
            .map(|key| Difference {
                key: Bytes::copy_from_slice(key),
                before: image.get(key).map(|kv| kv.shared_value()),
                after: config.get(key).cloned(),
            });
        let differences: Vec<_> = differences.collect();
        let request = ChangeRequest::default();
        let version = Version::next(&image, &request, &differences, SystemTime::UNIX_EPOCH);
        let history = HistoryOp {
            success: Some(VersionOp {
                note: version.note().into(),
                trim_through: trim_through(&version),
                records: TxnOp::default(),
            }),
            failure: None,
        };
        let txn = TxnOp {
            success: operations(&differences),
            ..TxnOp::default()
        };
        let outcome = self.machine.apply(&Proposal {
            config_guard: Some(image.config_revision()),
            history: Some(Box::new(history)),
            ..Proposal::new(Command::Txn(txn))
        });
        outcome.result.expect("the change applies");
    }
}

pub fn key(name: u8) -> Bytes {
    format!("{CONFIG_PREFIX}default/Cluster/c{name}").into()
}
