//! An owner withdraws a Cluster or a Service from a namespace that still uses it. That namespace's
//! routes to it then fail, and its other routes keep working.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use super::{CompiledConfig, Projection, Validated};
use crate::kind::cluster::implicit::withdrawn_cluster;
use crate::kind::resource::{Resource, ResourceId};

impl Validated {
    /// The resources that stop being shared with a namespace that uses them, with that withdrawal
    /// recorded.
    pub fn withdrawals_since(&self, older: &Self) -> Vec<Resource> {
        let record = |id: ResourceId| {
            let [old, new] = [older, self].map(|it| it.resources().resource(&id));
            let (old, new) = (old?, new?);
            let cut_off = Vec::from_iter(old.shared_with().iter().filter(|name| {
                let mut users = self.linked.referrers(&id);
                !new.is_shared_with(name.as_str())
                    && users.any(|it| it.name.namespace == *name.shared())
            }));
            let mut recorded = (!cut_off.is_empty()).then(|| Resource::clone(new))?;
            recorded.withdraw(cut_off);
            (recorded != **new).then_some(recorded)
        };
        let changed = self.resources().changed_since(older.resources());
        changed.filter_map(record).collect()
    }

    /// A warning for each use that fails, at whichever of the two resources has changed.
    pub fn withdrawal_warnings_since(&self, older: &Self) -> Vec<Diagnostic> {
        let mut warnings = Vec::new();
        let ids = self.linked.changed_since(&older.linked);
        for user in ids.iter().filter_map(|it| self.resources().resource(it)) {
            let (id, namespace) = (user.id(), user.namespace());
            let is_changed = older.resources().resource(&id) != Some(user);
            if is_changed && user.placeholder().as_ref() == Some(&**user) {
                let text = "it stays as an empty Cluster, so that the routes of the namespaces in \
                            `withdrawn_namespaces` keep failing; delete it once those are removed";
                warnings.push(Diagnostic::new(id.to_string(), "", text));
            }
            let known = older.linked.withdrawn_targets(user);
            for target in self.linked.withdrawn_targets(user) {
                let text = format!(
                    "the requests of {id} to {target} fail, because that is withdrawn from \
                     `{namespace}`; to share it again, its owner adds `{namespace}` to \
                     `edge_namespaces`"
                );
                if is_changed {
                    warnings.push(user.diagnostic("", &text));
                } else if !known.contains(&target) {
                    warnings.push(Diagnostic::new(target.to_string(), "", &text));
                }
            }
        }
        warnings
    }
}

impl Projection<'_> {
    /// Adds the clusters that replace withdrawn ones, for as long as this node uses them.
    pub(super) fn withdrawn_clusters(&self, config: &mut CompiledConfig) {
        let mut pairs = BTreeSet::new();
        for state in [self.before, self.linked] {
            let users = self.touched.iter();
            for user in users.filter_map(|it| state.applied.resource(it)) {
                let targets = state.withdrawn_targets(user).into_iter();
                pairs.extend(targets.map(|it| (it, user.namespace().clone())));
            }
        }
        let outputs = &self.linked.outputs;
        for pair in &pairs {
            let (target, namespace) = pair;
            let Some(cluster) = withdrawn_cluster(target, namespace, outputs) else {
                continue;
            };
            let is_used = self.linked.referrers(target).any(|it| {
                it.name.namespace == *namespace && self.selected(self.linked, it).is_some()
            });
            if is_used && outputs.withdrawn.contains(pair) {
                config.clusters.insert(cluster.name.clone(), cluster);
            } else {
                config.clusters.remove(&cluster.name);
            }
        }
    }
}
