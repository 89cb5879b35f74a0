//! The list of removed identities, by which nodes that have no records refuse a valid certificate.

use std::time::Duration;

use model::NodeId;
use serde::{Deserialize, Serialize};

use crate::ca::CaRecord;
use crate::certificate::BACKDATE_SECONDS;
use crate::id::{IdentityId, Role};
use crate::record::IdentityRecord;

/// The longest time for which a node that is being removed keeps its access while it is unready.
/// The node reports its own drain delay, so this also limits how long a stolen one can stall.
pub const REMOVAL_DELAY_MAX: Duration = Duration::from_secs(30);

/// The number of removals that are remembered even though their certificates are useless.
const REMOVALS_KEPT: usize = 256;
/// How many of those may be servers, before a server's is the next to be forgotten.
const SERVER_REMOVALS_KEPT: usize = 64;
/// Beyond this many removals under one root, the root is replaced so that they can be forgotten.
const REMOVALS_PER_ROOT_MAX: usize = 2048;

/// A removed identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Its id.
    pub id: IdentityId,
    /// Its role.
    pub role: Role,
    /// Its last node id, which gossip ignores from now on.
    pub node_id: Option<NodeId>,
    /// When it was removed.
    pub removed_at: u64,
}

impl Removal {
    /// Whether no node accepts any certificate that the identity can have.
    fn is_spent(&self, ca: &CaRecord, now: u64) -> bool {
        // The margins allow for clock skew.
        let is_root_gone = ca.roots().all(|root| root.not_before() > self.removed_at);
        let expiry = self.removed_at + ca.certificate_ttl_seconds + BACKDATE_SECONDS;
        // A server signs its own certificates.
        is_root_gone || (self.role != Role::Server && now > expiry)
    }
}

/// The removals whose certificates may still be valid, and the most recent others, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Removals(Vec<Removal>);

impl Removals {
    /// Adds the removal of `identity`.
    pub fn add(&mut self, identity: &IdentityRecord, now: u64) {
        self.0.push(Removal {
            id: identity.id,
            role: match identity.role {
                // Agents and logins of 0.2 could not read a trust document with this role.
                Role::Monitor => Role::Viewer,
                role => role,
            },
            node_id: identity.node_id,
            removed_at: now,
        });
    }

    /// Forgets old removals that are no longer needed to lock their identities out.
    pub fn prune(&mut self, ca: &CaRecord, now: u64) {
        let mut excess = self.0.len().saturating_sub(REMOVALS_KEPT);
        let mut servers = self.iter().filter(|it| it.role == Role::Server).count();
        self.0.retain(|removal| {
            let is_server = removal.role == Role::Server;
            let is_kept = excess == 0
                || (is_server && servers <= SERVER_REMOVALS_KEPT)
                || !removal.is_spent(ca, now);
            if !is_kept {
                excess -= 1;
                servers -= usize::from(is_server);
            }
            is_kept
        });
    }

    /// Whether only a new root can keep the list from growing further.
    pub fn needs_new_root(&self, ca: &CaRecord) -> bool {
        let newest = ca.next_root().unwrap_or_else(|| ca.active_root());
        let under_it = self.iter().filter(|it| it.removed_at > newest.issued_at());
        under_it.count() > REMOVALS_PER_ROOT_MAX
    }

    /// The removal of `id`, if it is remembered.
    pub fn get(&self, id: IdentityId) -> Option<&Removal> {
        self.iter().find(|removal| removal.id == id)
    }

    /// All that are remembered, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Removal> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::key::KeyPair;
    use crate::testing::{NOW, TestCa, identity};

    #[test]
    fn many_removed_agents_do_not_displace_a_removed_server() {
        let (ca, key) = (TestCa::new(), KeyPair::generate());
        let mut removals = Removals::default();
        removals.add(&identity(0, Role::Server, &key), 0);
        for id in 1..=1000 {
            removals.add(&identity(id, Role::Agent, &key), id);
        }
        removals.prune(&ca.record, NOW);
        assert_eq!(removals.iter().count(), REMOVALS_KEPT);
        let is_listed = |id| removals.get(IdentityId(id)).is_some();
        assert!(is_listed(0) && is_listed(1000) && !is_listed(1));
    }

    #[test]
    fn a_removal_is_remembered_for_as_long_as_its_certificate_works() {
        for seed in 0..8 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let (mut ca, mut now) = (TestCa::new(), NOW);
            let (first, root) = (ca.enroll(0, Role::Agent), ca.record.active_root().clone());
            let mut removals = Removals::default();
            for id in 0..=1000 {
                removals.add(&identity(id, Role::Agent, &first.key), now);
                now += random.random_range(0..=seed * 40);
                if seed % 2 == 1 && random.random_ratio(1, 150) {
                    ca.advance(now);
                }
                removals.prune(&ca.record, now);
                let works =
                    first.certificate.is_valid_at(now) && ca.record.roots().any(|it| *it == root);
                assert!(
                    !works || removals.get(IdentityId(0)).is_some(),
                    "seed {seed}"
                );
            }
            removals.prune(&ca.record, now + 2 * ca.record.certificate_ttl_seconds);
            assert_eq!(removals.iter().count(), REMOVALS_KEPT);
        }
    }

    #[test]
    fn a_long_list_is_cut_by_one_new_root() {
        let (mut ca, key) = (TestCa::new(), KeyPair::generate());
        let mut removals = Removals::default();
        for id in 0..=REMOVALS_PER_ROOT_MAX as u64 {
            assert!(!removals.needs_new_root(&ca.record));
            removals.add(&identity(id, Role::Agent, &key), NOW + 1);
        }
        assert!(removals.needs_new_root(&ca.record));
        for _ in 0..3 {
            ca.advance(NOW + 3600);
            assert!(!removals.needs_new_root(&ca.record));
        }
        removals.prune(&ca.record, NOW + 3600);
        assert_eq!(removals.iter().count(), REMOVALS_KEPT);
    }
}
