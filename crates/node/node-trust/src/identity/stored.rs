//! Reads the records of identities and tokens from an image, and prepares changes to them.

use mesh_identity::{IdentityId, IdentityRecord, TokenId, TokenRecord, record_key};
use serde::de::DeserializeOwned;
use store_mvcc::Image;
use tonic::{Code, Status};

use crate::identity::errors;
use crate::records::{self, Change, Record};

/// The number of servers, agents, logins and xDS identities in a mesh.
const IDENTITIES_MAX: usize = 20_000;
/// Rewritten whenever an identity is added, so that concurrent joins cannot take the same name.
const LAST_JOIN: &str = "identity/last-join";
/// The prefix of the servers whose removal has been requested. Each value is the time of the
/// request.
const DEPARTURES: &str = "identity/departures/";

/// A decoded record, with the revision that a change of it must expect.
#[derive(Default)]
pub struct Versioned<T> {
    pub revision: i64,
    pub value: T,
}

impl<T: DeserializeOwned> Versioned<T> {
    pub fn get(image: &Image, key: &str) -> Option<Self> {
        Self::decode(&records::get(image, key)?)
    }

    fn decode(record: &Record) -> Option<Self> {
        Some(Self {
            revision: record.revision,
            value: record.decode()?,
        })
    }
}

pub fn identity(image: &Image, id: IdentityId) -> Option<Versioned<IdentityRecord>> {
    Versioned::get(image, &record_key::identity(id))
}

pub fn identities(image: &Image) -> Vec<IdentityRecord> {
    all(image, record_key::IDENTITIES)
}

pub(crate) fn token(image: &Image, id: TokenId) -> Option<Versioned<TokenRecord>> {
    Versioned::get(image, &record_key::token(id))
}

pub(crate) fn tokens(image: &Image) -> Vec<TokenRecord> {
    all(image, record_key::TOKENS)
}

pub(crate) fn departure_key(id: IdentityId) -> String {
    format!("{DEPARTURES}{id}")
}

/// The servers whose removal has been requested.
pub fn departures(image: &Image) -> impl Iterator<Item = IdentityId> + use<> {
    let keys = records::list(image, DEPARTURES).into_keys();
    keys.filter_map(|key| key[DEPARTURES.len()..].parse().ok())
}

/// Fails if the mesh can take no further identity.
pub(crate) fn check_capacity(identities: usize) -> Result<(), Status> {
    if identities >= IDENTITIES_MAX {
        let message = format!("the mesh has {IDENTITIES_MAX} identities; remove some");
        return Err(errors::error(Code::FailedPrecondition, message));
    }
    Ok(())
}

/// Adds `identity` to `change`, which then fails if another has been added since `image`.
pub(crate) fn add_identity(change: Change, image: &Image, identity: &IdentityRecord) -> Change {
    let last_join = records::get(image, LAST_JOIN).map_or(0, |record| record.revision);
    change
        .expect(LAST_JOIN, last_join)
        .put(LAST_JOIN, &identity.id, None)
        .put(&record_key::identity(identity.id), identity, None)
}

impl Versioned<IdentityRecord> {
    /// The change that stores the current value, unless the record was changed or removed.
    pub fn update(&self) -> Change {
        let key = record_key::identity(self.value.id);
        let change = Change::new().expect(&key, self.revision);
        change.put(&key, &self.value, None)
    }
}

impl Versioned<TokenRecord> {
    /// The change that stores the current value, unless the record was changed or removed.
    pub fn update(&self) -> Change {
        let key = record_key::token(self.value.id);
        let change = Change::new().expect(&key, self.revision);
        change.put(&key, &self.value, None)
    }
}

fn all<T: DeserializeOwned>(image: &Image, prefix: &str) -> Vec<T> {
    let records = records::list(image, prefix);
    records.values().filter_map(Record::decode).collect()
}
