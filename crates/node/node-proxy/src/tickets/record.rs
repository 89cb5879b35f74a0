//! The record of the ticket keys, and their schedule. Times are seconds since the Unix epoch.

use std::collections::BTreeSet;

use mesh_identity::IdentityId;
pub use node_base::state::records::TICKET_KEYS as KEY;
use node_trust::records::Record;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind};
use serde::{Deserialize, Serialize};
use tls::TicketKey;

/// Two hours less than a key may encrypt, so sharing outlasts a store outage of that length.
const ROTATION_INTERVAL: u64 = TicketKey::ISSUES_FOR - 2 * 3600;
/// How long the nodes have a key before they encrypt with it.
const INTRODUCTION: u64 = 60;
/// The same for a first key, before which no ticket is shared at all.
const FIRST_INTRODUCTION: u64 = 3;

/// Whether a listener in `config` terminates TLS.
pub fn is_needed_by(config: &ConfigSet) -> bool {
    let mut listeners = config.of_kind(Kind::Listener);
    listeners.any(|it| matches!(&it.spec, Spec::Listener(spec) if spec.tls.is_some()))
}

/// The record's public value, which shows whether a node has left with the keys.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Holders {
    /// The members of the store cluster.
    pub(super) members: BTreeSet<u64>,
    /// The server or agent that the built-in CA revoked last.
    pub(super) last_removed: Option<IdentityId>,
}

impl Holders {
    pub(super) fn all_remain_in(&self, later: &Self) -> bool {
        self.members.is_subset(&later.members) && self.last_removed == later.last_removed
    }
}

/// The record's secret: independent random keys, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ring(Vec<Key>);

#[derive(Serialize, Deserialize)]
struct Key {
    active_from: u64,
    secret: [u8; 32],
}

impl Key {
    /// A key for the far future comes from a wrong clock, and would stop the rotation.
    fn is_current(&self, now: u64) -> bool {
        now < self.active_from.saturating_add(TicketKey::LIFETIME)
            && self.active_from < now + ROTATION_INTERVAL
    }
}

impl Ring {
    /// Empty without a record or its data key.
    pub(super) fn open(record: Option<&Record>, keys: &DataKeys) -> Self {
        let json = record.and_then(|record| keys.open_record(record, KEY).ok());
        json.and_then(|json| serde_json::from_str(&json).ok())
            .unwrap_or_default()
    }

    pub(super) fn ticket_keys(&self, now: u64) -> Vec<TicketKey> {
        let current = self.0.iter().filter(|key| key.is_current(now));
        current
            .map(|key| TicketKey::new(&key.secret, key.active_from))
            .collect()
    }

    /// Drops expired keys, and adds one if that is due. Returns whether anything changed.
    pub(super) fn advance(&mut self, now: u64) -> bool {
        let count = self.0.len();
        self.0.retain(|key| key.is_current(now));
        let delay = match self.0.last() {
            None => FIRST_INTRODUCTION,
            Some(key) if now + INTRODUCTION >= key.active_from + ROTATION_INTERVAL => INTRODUCTION,
            Some(_) => return self.0.len() != count,
        };
        self.0.push(Key {
            active_from: now + delay,
            secret: rand::random(),
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_keys_are_introduced_rotated_and_dropped() {
        let (mut ring, mut seen) = (Ring::default(), BTreeSet::new());
        // The first leader's clock is a year ahead.
        assert!(ring.advance(365 * 86_400));
        for now in 0..86_000 {
            let is_changed = ring.advance(now);
            let newest = ring.0.last().unwrap();
            if seen.insert(newest.secret) {
                assert!(is_changed && newest.active_from > now);
            }
            let ages = || {
                ring.0
                    .iter()
                    .filter_map(|key| now.checked_sub(key.active_from))
            };
            assert!(now < FIRST_INTRODUCTION || ages().any(|age| age < ROTATION_INTERVAL));
            assert!(ages().all(|age| age < TicketKey::LIFETIME) && ring.0.len() <= 4);
        }
        assert_eq!(seen.len(), 6);
    }
}
