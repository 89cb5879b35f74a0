//! A CA and identities for unit tests.

use model::MeshId;

use crate::ca::{CERTIFICATE_TTL_DEFAULT, CaKeys, CaRecord};
use crate::certificate::Certificate;
use crate::credentials::{Credentials, Profile};
use crate::gossip::GossipKeys;
use crate::id::{IdentityId, Role};
use crate::key::KeyPair;
use crate::record::{Addresses, IdentityRecord, Labels};
use crate::removals::Removals;
use crate::trust::Trust;

pub(crate) const NOW: u64 = 1_800_000_000;

pub(crate) fn identity(id: u64, role: Role, key: &KeyPair) -> IdentityRecord {
    IdentityRecord {
        id: IdentityId(id),
        role,
        name: format!("n{id}").parse().unwrap(),
        labels: Labels::new(),
        public_key: key.public_key(),
        hosts: vec!["10.0.0.1".to_owned(), "n.example".to_owned()],
        node_id: None,
        addresses: Addresses::default(),
        token_id: None,
        created_at: NOW,
    }
}

pub(crate) struct TestCa {
    pub(crate) record: CaRecord,
    pub(crate) keys: CaKeys,
    revision: i64,
}

impl TestCa {
    pub(crate) fn new() -> Self {
        let domain = "test.skein".parse().unwrap();
        let (record, keys) = CaRecord::generate(domain, CERTIFICATE_TTL_DEFAULT, NOW).unwrap();
        Self {
            record,
            keys,
            revision: 1,
        }
    }

    /// Begins the next stage, passing the record and the keys through their stored forms.
    pub(crate) fn advance(&mut self, now: u64) {
        let keys = self.record.advance(&self.keys, now).unwrap();
        self.keys = CaKeys::from_secret(&keys.to_secret()).unwrap();
        self.record = serde_json::from_value(serde_json::to_value(&self.record).unwrap()).unwrap();
        self.revision += 1;
    }

    pub(crate) fn trust(&self) -> Trust {
        Trust::new(
            MeshId(1),
            self.revision,
            &self.record,
            [],
            Removals::default(),
        )
    }

    pub(crate) fn enroll(&self, id: u64, role: Role) -> Credentials {
        let key = KeyPair::generate();
        let record = identity(id, role, &key);
        Credentials {
            profile: Profile::of(&record, None),
            key,
            certificate: self
                .record
                .issue(&self.keys, record.subject(), NOW)
                .unwrap(),
            trust: self.trust(),
            gossip_keys: role.is_node().then(GossipKeys::generate),
        }
    }

    pub(crate) fn renew(&self, credentials: &Credentials, now: u64) -> Certificate {
        let key = credentials.key.public_key();
        let subject = credentials.profile.subject(&key, &[]);
        self.record.issue(&self.keys, subject, now).unwrap()
    }
}
