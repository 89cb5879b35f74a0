//! Decides whether a change goes ahead of another team's roll-out, or must wait for it.

use std::collections::BTreeSet;

use bytes::Bytes;
use node_base::state::records::Change;
use proxy_config::{ConfigSet, Kind, ResourceId};
use rollout::Rollout;
use store_mvcc::{Compare, Image};
use store_server::AdmissionError;

use super::Branch;
use crate::history::{self, Access, ChangeRequest, Delivery, Difference};
use crate::plugins;
use crate::staging::record::{self, Current};

/// A change that arrives during a roll-out, and does not end it.
pub(super) struct Overtaking<'a> {
    pub(super) image: &'a Image,
    pub(super) request: &'a ChangeRequest,
    pub(super) branch: &'a Branch,
    /// Those of an apply name all its resources, including the unchanged ones.
    pub(super) compares: &'a [Compare],
    pub(super) differences: &'a [Difference],
    pub(super) is_staged: bool,
    /// Whether recording it would trim the roll-out's version, which a revert needs.
    pub(super) trims_rollout: bool,
}

impl Overtaking<'_> {
    /// The records to commit with the change. `None` if the roll-out is its author's own, for
    /// which the gate has advice.
    ///
    /// # Errors
    /// The change must wait. The message reveals only the roll-out's version.
    pub(super) fn admit(&self, current: &Current) -> Result<Option<Change>, AdmissionError> {
        let (image, version) = (self.image, current.version());
        let Ok(undo) = history::inverse(image, version) else {
            return Ok(None);
        };
        let access = Access::of_author(image, &self.request.author);
        let wait = |cause: &str| {
            let must_wait = !self.repeats(&undo, &access);
            let message = if must_wait {
                format!(
                    "this change must wait for the roll-out of version {version}, because {cause}"
                )
            } else {
                format!(
                    "this change includes part of version {version}, which may still be reverted, \
                     and cannot go ahead of it, because {cause}; check how that roll-out ends \
                     (`skein rollout status --watch`), then try again"
                )
            };
            Err(AdmissionError {
                must_wait,
                ..AdmissionError::new(message)
            })
        };
        if self.overlaps(&access.keys_of(version)) {
            return match access.check_steer(version) {
                Ok(()) => Ok(None),
                Err(_) => wait("both change the same namespace"),
            };
        }
        if let Some(cause) = self.obstacle(&current.rollout, &undo) {
            return wait(cause);
        }
        let mut rollout = Rollout::clone(&current.rollout);
        rollout.overtake(image.config_revision().0 + 1);
        Ok(Some(record::store(current.unchanged(), image, &rollout)))
    }

    /// `staged` are the roll-out's keys, in order. An undo is urgent, and may share its namespaces.
    fn overlaps(&self, staged: &[Bytes]) -> bool {
        let mut own = self.differences.iter().map(|it| &it.key);
        if self.request.delivery.is_rollback() {
            return own.any(|key| staged.binary_search(key).is_ok());
        }
        let namespace = |key: &Bytes| {
            ResourceId::from_key(&String::from_utf8_lossy(key)).map(|id| id.name.namespace)
        };
        let namespaces: BTreeSet<_> = staged.iter().map(namespace).collect();
        own.any(|key| namespaces.contains(&namespace(key)))
    }

    /// Whether sending the change again after a revert could bring the staged change back: it names
    /// a staged resource as unchanged, or may prune one that the revert restores.
    fn repeats(&self, undo: &[Difference], access: &Access<'_>) -> bool {
        let named = self.compares.iter().map(|it| it.range.start());
        let mut unchanged: BTreeSet<&Bytes> = named.collect();
        for difference in self.differences {
            unchanged.remove(&difference.key);
        }
        let may_prune = self.request.base.is_some() && self.request.restored.is_none();
        undo.iter().any(|it| {
            unchanged.contains(&it.key)
                || (may_prune && it.before.is_none() && access.controls(&it.key))
        })
    }

    fn obstacle(&self, rollout: &Rollout, undo: &[Difference]) -> Option<&'static str> {
        let delivery = self.request.delivery;
        let needs_confirmation = matches!(delivery, Delivery::Default { confirm_within, .. } if confirm_within.is_some());
        let mut ids = self.differences.iter().filter_map(Difference::id);
        if self.is_staged || needs_confirmation {
            Some("only one change at a time is staged or awaits confirmation")
        } else if rollout.is_undone() && rollout.revert_error.is_none() {
            Some("that is being reverted")
        } else if !delivery.is_rollback() && ids.any(|id| id.kind == Kind::Defaults) {
            Some("the Defaults apply to every namespace")
        } else if self.trims_rollout {
            Some("the history cannot keep more versions beside it")
        } else if !self.is_valid_without(undo) {
            Some("it is not valid without that version")
        } else {
            None
        }
    }

    /// Waiting nodes run the change without the staged one, and a revert leaves that config.
    fn is_valid_without(&self, undo: &[Difference]) -> bool {
        let link = |set: &ConfigSet| {
            let mut set = set.clone();
            set.apply(undo.iter().map(|it| proxy_config::Change {
                key: &it.key,
                value: it.after.as_deref(),
                mod_revision: 0,
            }));
            self.branch.base.next(&set)
        };
        let (Ok(before), Ok(after)) = (link(&self.branch.before), link(&self.branch.after)) else {
            return false;
        };
        // A revert would leave what a team has written under a staged entry unrestricted.
        let needs_staged_entry = self
            .differences
            .iter()
            .filter_map(Difference::id)
            .any(|id| {
                let namespace = &id.name.namespace;
                self.branch.before.restricts(namespace) && !before.resources().restricts(namespace)
            });
        plugins::admission::check_config(self.image, &before, &after).is_empty()
            && (self.request.delivery.is_rollback()
                || (!needs_staged_entry && after.hosts_exposed_since(&before).is_empty()))
    }
}
