//! What both ends of the feed agree on, beyond `agent.proto`.

use std::time::Duration;

use model::{CONFIG_PREFIX, ENDPOINT_PREFIX, INTERNAL_PREFIX, MODULE_PREFIX};
use node_trust::records::Record;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use proxy_config::migration::{Edition, OLDEST};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How often a server sends a response while nothing changes.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The key of the entry with the first edition that an agent of 0.6 applies, and a later one
/// migrates from. It is absent for the oldest edition.
pub(crate) const EDITION_KEY: &str = "/skein/first-edition";
/// The key of an empty entry that marks that edition as meant only for agents of 0.6.
pub(crate) const MIGRATED_KEY: &str = "/skein/migrated";

/// What servers of 0.6 send for v0.4 and v0.5.
const EDITION_0_4: &[u8] = b"\"v0.3\"\n";
const EDITION_0_5: &[u8] = b"\"v0.4\"\n";

/// The value of the edition's entry.
pub(crate) fn encode_edition(edition: Edition) -> Option<Vec<u8>> {
    match edition {
        Edition::V0_2 => None,
        Edition::V0_3 => serde_json::to_vec(&edition).ok(),
        Edition::V0_4 => Some(EDITION_0_4.to_vec()),
        Edition::V0_5 => Some(EDITION_0_5.to_vec()),
    }
}

pub(crate) fn decode_edition(value: &[u8]) -> Edition {
    match value {
        EDITION_0_4 => Edition::V0_4,
        EDITION_0_5 => Edition::V0_5,
        _ => serde_json::from_slice(value).unwrap_or(OLDEST),
    }
}

/// The key of the entry with a roll-out's canary Services as a JSON array, if it has any.
pub(crate) const CANARIES_KEY: &str = "/skein/canaries";

/// The key of the entry with the latest version that was a rollback, in decimal, if there is one.
pub(crate) const ROLLBACK_KEY: &str = "/skein/rollback";

/// The key of a config's [stamp](node_base::state::stamp). An agent reports its own among its
/// digests, and then gets an entry of 8 big-endian bytes with each position. Skein 0.4 has none.
pub(crate) const STAMP_KEY: &str = "/skein/stamp";

/// The most Services that an agent may name. One that uses more subscribes to all endpoints.
pub(crate) const USED_SERVICES_MAX: usize = 16_384;
/// The value of the entry that marks a sample. Its key is the Service's [`endpoint_prefix`].
pub(crate) const SAMPLE_MARK: &[u8] = b"sample";

/// The prefix of the keys of a service's endpoints.
pub(crate) fn endpoint_prefix(service: &ResourceName) -> String {
    proxy_config::registration_key(service, "")
}

/// The service of an endpoint's key, or of a sample's mark.
pub(crate) fn service_of(key: &str) -> Option<ResourceName> {
    let (namespace, rest) = key.strip_prefix(ENDPOINT_PREFIX)?.split_once('/')?;
    Some(ResourceName {
        namespace: namespace.into(),
        name: rest.split_once('/')?.0.into(),
    })
}

/// The Service whose sample this key marks.
pub(crate) fn marked_service(key: &str) -> Option<ResourceName> {
    service_of(key).filter(|service| endpoint_prefix(service) == key)
}

/// What an entry holds, according to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section<'a> {
    Config,
    Endpoints,
    Modules,
    /// With the record's relative key.
    Records(&'a str),
}

impl<'a> Section<'a> {
    /// `None` for a prefix that a later version added.
    pub(crate) fn of(key: &'a str) -> Option<Self> {
        let sections = [
            (CONFIG_PREFIX, Self::Config),
            (EDITION_KEY, Self::Config),
            (MIGRATED_KEY, Self::Config),
            (CANARIES_KEY, Self::Config),
            (ROLLBACK_KEY, Self::Config),
            (ENDPOINT_PREFIX, Self::Endpoints),
            (MODULE_PREFIX, Self::Modules),
        ];
        let found = sections.iter().find(|(prefix, _)| key.starts_with(prefix));
        let record = || key.strip_prefix(INTERNAL_PREFIX).map(Self::Records);
        found.map(|(_, section)| *section).or_else(record)
    }
}

/// The digest by which an agent reports the value that it holds.
pub(crate) fn digest(value: &[u8]) -> u64 {
    let hash: [u8; 32] = Sha256::digest(value).into();
    let first = hash.first_chunk().expect("a digest is longer than 8 bytes");
    u64::from_be_bytes(*first)
}

/// The value of an entry that holds a record. The revision is part of it, and thus of its digest,
/// because nodes acknowledge ACME challenges by revision.
#[derive(Serialize, Deserialize)]
struct RecordValue {
    revision: i64,
    value: serde_json::Value,
    secret: Option<PrivateKey>,
}

/// Encodes `record`, with `secret` in place of its own.
pub(crate) fn encode_record(record: &Record, secret: Option<PrivateKey>) -> Vec<u8> {
    let value = RecordValue {
        revision: record.revision,
        value: record.value.clone(),
        secret,
    };
    serde_json::to_vec(&value).expect("every field has a JSON form")
}

pub(crate) fn decode_record(value: &[u8]) -> serde_json::Result<Record> {
    let decoded: RecordValue = serde_json::from_slice(value)?;
    Ok(Record {
        revision: decoded.revision,
        value: decoded.value,
        secret: decoded.secret,
    })
}

/// Fuzz target: a record that decodes must keep its revision and secret when it is encoded again.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_record_round_trip(value: &[u8]) {
    if let Ok(record) = decode_record(value) {
        let encoded = encode_record(&record, record.secret.clone());
        let again = decode_record(&encoded).expect("an encoded record decodes");
        assert_eq!(again.revision, record.revision);
        assert_eq!(again.secret, record.secret);
    }
}
