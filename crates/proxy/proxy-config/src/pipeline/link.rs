//! Linking: finds the largest consistent set of resources that a config change allows, and compiles
//! it.
//!
//! A resource whose change is rejected keeps its previous version, and the rest is applied. The
//! cost is proportional to the change, thanks to an index of references. Linking does not depend on
//! the node, and treats all kinds alike through their references and claims.

mod edge_routes;
pub(crate) mod index;
mod service_hosts;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use proxy_syntax::Diagnostic;

use crate::kind::Kind;
use crate::kind::context::{CompileContext, Outputs};
use crate::kind::defaults::{CompiledDefaults, Defaults};
use crate::kind::resource::{Resource, ResourceId};
use crate::pipeline::set::{ConfigSet, changed};
use crate::validation::Report;
use index::Index;

/// The applied resources with their compiled forms, and the rejected changes. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Linked {
    /// The resources in the store.
    desired: ConfigSet,
    /// The applied resources, which are always consistent.
    pub(crate) applied: ConfigSet,
    /// The implicit clusters that applied resources use. They have outputs, but are in no set.
    pub(crate) implicit_clusters: OrdSet<ResourceId>,
    pub(crate) index: Index,
    pub(crate) outputs: Outputs,
    /// Keeps its `Arc` for as long as the settings are equal.
    pub(crate) defaults: Arc<Defaults>,
    /// For each resource that is not applied as desired, the reasons.
    rejected: OrdMap<ResourceId, Arc<[Diagnostic]>>,
    warnings: OrdMap<ResourceId, Arc<[Diagnostic]>>,
}

/// An error, and the resource whose change is rejected because of it.
struct Rejection {
    culprit: ResourceId,
    diagnostic: Diagnostic,
}

impl Linked {
    /// Applies as much of `desired` as is consistent.
    pub(crate) fn advance(&self, desired: &ConfigSet) -> Self {
        let mut changes: BTreeSet<_> = desired.changed_since(&self.desired).collect();
        changes.extend(self.rejected.keys().cloned());
        let mut rejected: BTreeMap<ResourceId, Vec<Diagnostic>> = BTreeMap::new();
        changes.retain(|id| match desired.entry(id).map(|entry| &entry.content) {
            Some(Err(errors)) => {
                rejected.insert(id.clone(), errors.to_vec());
                false
            }
            _ => true,
        });
        // Each round drops at least one change. With none left, the applied set stays as it is.
        loop {
            let (mut trial, rejections) = self.attempt(desired, &changes);
            if rejections.is_empty() {
                // Sets are quick to compare only if they share their structure, and callers derive
                // the next config from either.
                if rejected.is_empty() && desired.invalid_key_errors().next().is_none() {
                    trial.applied = desired.clone();
                }
                trial.rejected = rejected.into_iter().collect();
                return trial;
            }
            let before = changes.len();
            for Rejection {
                culprit,
                diagnostic,
            } in rejections
            {
                changes.remove(&culprit);
                rejected.entry(culprit).or_default().push(diagnostic);
            }
            debug_assert!(changes.len() < before, "every culprit is a change");
            if changes.len() == before {
                changes.clear();
            }
        }
    }

    /// Whether exactly the resources of `desired` are applied.
    pub(crate) fn is(&self, desired: &ConfigSet) -> bool {
        self.rejected.is_empty() && desired.is_same_as(&self.desired)
    }

    /// The resources whose spec or compiled form differs from `older`. If one state was derived
    /// from the other, the cost is proportional to the difference.
    pub(crate) fn changed_since(&self, older: &Self) -> BTreeSet<ResourceId> {
        let recompiled = changed(&older.outputs.by_id, &self.outputs.by_id);
        // The first Service takes the hosts under `.skein` from the listeners.
        let is_toggled = self.applied.has_services() != older.applied.has_services();
        let moved = is_toggled.then(|| self.service_hosts().cloned());
        recompiled
            .chain(self.applied.changed_since(&older.applied))
            .chain(moved.into_iter().flatten())
            .collect()
    }

    /// The errors of rejected changes and invalid keys. An error that blocks two resources is
    /// listed once.
    pub(crate) fn errors(&self) -> Vec<Diagnostic> {
        let rejected = self.rejected.values().flat_map(|errors| errors.iter());
        let mut seen = HashSet::new();
        let all = rejected.chain(self.desired.invalid_key_errors());
        all.filter(|error| seen.insert(*error)).cloned().collect()
    }

    /// The resources that refer to `id`.
    pub(crate) fn referrers(&self, id: &ResourceId) -> impl Iterator<Item = &ResourceId> + use<'_> {
        self.index.referrers(id)
    }

    /// What `resource` refers to although the owner has withdrawn it.
    pub(crate) fn withdrawn_targets(&self, resource: &Resource) -> BTreeSet<ResourceId> {
        let (withdrawn, namespace) = (&self.outputs.withdrawn, resource.namespace());
        if withdrawn.is_empty() {
            return BTreeSet::new();
        }
        let targets = resource.spec.references(namespace).into_iter();
        (targets.map(|it| it.target))
            .filter(|it| withdrawn.contains(&(it.clone(), namespace.clone())))
            .collect()
    }

    /// The warnings about each of `ids`.
    pub(crate) fn warnings(&self, ids: &BTreeSet<ResourceId>) -> Vec<Diagnostic> {
        let own = ids.iter().filter_map(|id| self.warnings.get(id));
        let own = own.flat_map(|warnings| warnings.iter().cloned());
        own.chain(self.service_host_warnings(ids)).collect()
    }

    /// Applies all of `changes` to a copy, and returns it with the rules that this violates.
    fn attempt(
        &self,
        desired: &ConfigSet,
        changes: &BTreeSet<ResourceId>,
    ) -> (Self, Vec<Rejection>) {
        let mut trial = Self {
            desired: desired.clone(),
            ..self.clone()
        };
        for id in changes {
            if let Some(old) = self.applied.resource(id) {
                trial.index.remove(old);
                for pair in withdrawals(old) {
                    trial.outputs.withdrawn.remove(&pair);
                }
            }
            if let Some(new) = desired.resource(id) {
                trial.index.insert(new);
                trial.outputs.withdrawn.extend(withdrawals(new));
            }
            trial.applied.adopt(id, desired);
            trial.outputs.by_id.remove(id);
        }
        let mut affected = trial.with_dependents(changes);
        affected.extend(trial.update_implicit_clusters(&self.applied, changes));
        let defaults = ResourceId::defaults();
        // The Defaults are compiled first, but embed the Secrets of the collector's headers.
        let mut are_defaults_stale = changes.contains(&defaults);
        for id in changes.iter().filter(|id| id.kind == Kind::Secret) {
            if trial.index.referrers(id).any(|it| *it == defaults) {
                trial.recompile(id, changes);
                are_defaults_stale = true;
            }
        }
        // Every resource depends on the Defaults without referring to them.
        if are_defaults_stale {
            trial.recompile(&defaults, changes);
            let old = CompiledDefaults::from_outputs(&self.outputs);
            let new = CompiledDefaults::from_outputs(&trial.outputs);
            if new.settings != old.settings {
                trial.defaults = Arc::new(new.settings.clone());
            }
            if new.inherited != old.inherited {
                affected.extend(trial.applied.resources().map(|resource| resource.id()));
                affected.extend(trial.implicit_clusters.iter().cloned());
            }
        }
        // Ids are ordered by kind, so a resource is compiled after those that it embeds.
        for id in &affected {
            trial.recompile(id, changes);
        }
        affected.extend(
            changes
                .iter()
                .flat_map(|id| trial.index.referrers(id))
                .cloned(),
        );
        let resources = affected.iter().filter_map(|id| trial.applied.resource(id));
        let rejections = resources
            .flat_map(|resource| validate::validate_links(&trial, resource, changes))
            .chain(trial.validate_service_hosts(self.applied.has_services(), changes))
            .collect();
        (trial, rejections)
    }

    /// Drops the implicit clusters that lost their last user, and returns those that got their first.
    fn update_implicit_clusters(
        &mut self,
        before: &ConfigSet,
        changes: &BTreeSet<ResourceId>,
    ) -> Vec<ResourceId> {
        let versions = changes
            .iter()
            .flat_map(|id| [before.resource(id), self.applied.resource(id)]);
        let clusters =
            BTreeSet::from_iter(versions.flatten().flat_map(|it| it.implicit_clusters()));
        let mut added = Vec::new();
        for id in clusters {
            if self.index.referrers(&id).next().is_none() {
                self.implicit_clusters.remove(&id);
                self.outputs.by_id.remove(&id);
            } else if self.implicit_clusters.insert(id.clone()).is_none() {
                added.push(id);
            }
        }
        added
    }

    /// `changes`, and every resource that embeds one of them directly or indirectly.
    fn with_dependents(&self, changes: &BTreeSet<ResourceId>) -> BTreeSet<ResourceId> {
        let mut all = changes.clone();
        for kind in Kind::ALL {
            let changed = all.iter().filter(|id| id.kind == kind);
            let referrers = changed.flat_map(|id| self.index.referrers(id));
            // A reference to a later kind, such as from a virtual host to a listener, embeds
            // nothing.
            let dependents: Vec<_> = referrers.filter(|id| id.kind > kind).cloned().collect();
            all.extend(dependents);
        }
        all
    }

    fn recompile(&mut self, id: &ResourceId, changes: &BTreeSet<ResourceId>) {
        let Some(resource) = self.applied.resolve(id) else {
            self.warnings.remove(id);
            return;
        };
        let output = resource.spec.compile(&self.context(&resource, changes));
        let previous = match output {
            Some(output) => self.outputs.by_id.insert(id.clone(), output),
            // A reference is unresolved, which `validate_links` reports.
            None => self.outputs.by_id.remove(id),
        };
        // Warnings do not depend on other resources, so they only change with the resource itself.
        if previous.is_none() {
            let report =
                Report::collect(|at| resource.spec.lint(&self.context(&resource, changes), at));
            match resource.diagnostics(report.errors) {
                warnings if warnings.is_empty() => self.warnings.remove(id),
                warnings => self.warnings.insert(id.clone(), warnings.into()),
            };
        }
    }

    fn context<'a>(
        &'a self,
        resource: &'a Resource,
        changes: &'a BTreeSet<ResourceId>,
    ) -> CompileContext<'a> {
        CompileContext {
            resource,
            outputs: &self.outputs,
            changes,
        }
    }
}

fn withdrawals(resource: &Resource) -> impl Iterator<Item = (ResourceId, Arc<str>)> {
    let all = resource.withdrawn_from().iter();
    all.filter(|it| resource.is_withdrawn_from(it.as_str()))
        .map(|it| (resource.id(), it.shared().clone()))
}
