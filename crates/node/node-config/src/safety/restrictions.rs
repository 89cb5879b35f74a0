//! Which configs a node may run, and which one it falls back to.

use model::{ConfigRevision, MeshId};
use node_base::last_known_good::previous::KeptConfig;
use node_base::state::hold::{Hold, Quarantine};

/// A node's pin and quarantines. A pin overrides the quarantines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restrictions {
    pub(crate) pin: Option<ConfigRevision>,
    /// The mesh that the quarantined versions belong to.
    pub mesh_id: Option<MeshId>,
    pub(crate) quarantines: Vec<Quarantine>,
}

impl Restrictions {
    /// Whether the node may take this revision from the mesh.
    pub fn admits(&self, mesh_id: Option<MeshId>, revision: ConfigRevision) -> bool {
        self.pin.is_none() && self.quarantine(mesh_id, revision).is_none()
    }

    /// Whether a node that runs this revision must switch to another config on its disk.
    pub fn displaces(&self, mesh_id: Option<MeshId>, revision: ConfigRevision) -> bool {
        match self.pin {
            Some(pinned) => pinned != revision,
            None => self.quarantine(mesh_id, revision).is_some(),
        }
    }

    /// What holds back a node that runs this revision.
    pub fn hold(&self, mesh_id: Option<MeshId>, active: ConfigRevision) -> Option<Hold> {
        let newest = self.quarantines.iter().max_by_key(|it| it.revision);
        let pending = newest.filter(|it| self.mesh_id == mesh_id && it.revision >= active);
        let pinned = self.pin.map(Hold::Pinned);
        pinned.or_else(|| pending.copied().map(Hold::Quarantined))
    }

    pub(crate) fn quarantine(
        &self,
        mesh_id: Option<MeshId>,
        revision: ConfigRevision,
    ) -> Option<&Quarantine> {
        let found = self.quarantines.iter().find(|it| it.revision == revision);
        found.filter(|_| self.mesh_id == mesh_id)
    }

    /// Chooses among the configs on disk, which are ordered by their last use. Returns `None` if
    /// the pinned one is missing, or all are quarantined.
    pub fn choose<'a>(&self, kept: &'a [KeptConfig]) -> Option<&'a KeptConfig> {
        if let Some(pinned) = self.pin {
            return kept.iter().find(|it| it.revision == pinned);
        }
        let last = kept.first()?;
        let mut allowed = kept.iter().filter(|it| {
            it.revision <= last.revision && self.quarantine(it.mesh_id, it.revision).is_none()
        });
        // If the quarantined version is a rollback, the one right before it is known to be bad.
        let restored = allowed.clone().find(|it| it.resources == last.resources);
        restored.or_else(|| allowed.next())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use imbl::OrdMap;
    use node_base::state::hold::Failure;

    use super::*;

    fn quarantined(revisions: &[u64]) -> Restrictions {
        let quarantine = |revision: &u64| Quarantine {
            revision: ConfigRevision(*revision),
            failure: Failure::ProcessDied,
            retries: 0,
        };
        Restrictions {
            quarantines: revisions.iter().map(quarantine).collect(),
            ..Restrictions::default()
        }
    }

    /// Chooses among configs that are given as revision and content.
    fn choice(restrictions: &Restrictions, kept: &[(u64, &str)]) -> Option<u64> {
        let config = |(revision, content): &(u64, &str)| KeptConfig {
            revision: ConfigRevision(*revision),
            resources: OrdMap::unit(Arc::from("key"), Arc::from(*content)),
            ..KeptConfig::default()
        };
        let kept: Vec<KeptConfig> = kept.iter().map(config).collect();
        restrictions.choose(&kept).map(|it| it.revision.0)
    }

    #[test]
    fn falls_back_to_the_last_config_that_is_not_quarantined() {
        let kept = [(3, "c"), (2, "b"), (1, "a")];
        assert_eq!(choice(&quarantined(&[]), &kept), Some(3));
        assert_eq!(choice(&quarantined(&[4]), &kept), Some(3));
        assert_eq!(choice(&quarantined(&[3]), &kept), Some(2));
        assert_eq!(choice(&quarantined(&[2, 3]), &kept), Some(1));
        assert_eq!(choice(&quarantined(&[1, 2, 3]), &kept), None);
    }

    #[test]
    fn never_falls_back_to_a_version_that_was_rolled_back() {
        let kept = [(3, "good"), (2, "bad"), (1, "good")];
        assert_eq!(choice(&quarantined(&[3]), &kept), Some(1));
    }

    #[test]
    fn a_pin_overrides_a_quarantine_and_admits_nothing() {
        let (two, three) = (ConfigRevision(2), ConfigRevision(3));
        let pinned = Restrictions {
            pin: Some(two),
            ..quarantined(&[2])
        };
        assert_eq!(choice(&pinned, &[(3, "c"), (2, "b")]), Some(2));
        assert_eq!(choice(&pinned, &[(3, "c")]), None);
        assert!(!pinned.admits(None, three) && !pinned.displaces(None, two));
        assert_eq!(pinned.hold(None, two), Some(Hold::Pinned(two)));
    }

    #[test]
    fn a_quarantine_ends_with_a_later_version_or_another_mesh() {
        let restrictions = quarantined(&[2]);
        assert!(restrictions.hold(None, ConfigRevision(1)).is_some());
        assert!(restrictions.hold(None, ConfigRevision(3)).is_none());
        assert!(!restrictions.admits(None, ConfigRevision(2)));
        assert!(restrictions.admits(Some(MeshId(8)), ConfigRevision(2)));
    }
}
