//! The validation warnings that the author of a config change gets.

use std::time::{Duration, Instant};

use control_api::v1;
use mesh_identity::Role;
use model::CONFIG_PREFIX;
use node_config::admission::Confinement;
use node_config::key_policy;
use node_trust::identity::stored;
use proxy_config::{DEFAULT_NAMESPACE, Environment, KnownNode, Validated};
use proxy_secrets::certificate_names;
use proxy_syntax::Diagnostic;
use store_mvcc::{Caller, Image, KeyRange};

use crate::control::manual_changes;
use crate::control::precondition::changed_id;

/// The most warnings about config, and about keys, in a response. The rest are counted.
const WARNINGS_MAX: usize = 200;
/// How long the existing keys are checked against changed policies.
const KEY_CHECK_TIME: Duration = Duration::from_secs(1);

/// A valid change, and the mesh that it is for.
pub(super) struct Review<'a> {
    pub(super) image: &'a Image,
    pub(super) caller: &'a Caller,
    pub(super) before: &'a Validated,
    pub(super) after: &'a Validated,
    /// The resources of the request, including the unchanged ones.
    pub(super) changes: &'a [v1::Change],
    pub(super) is_manual: bool,
    pub(super) nodes: &'a [v1::NodeStatus],
}

impl Review<'_> {
    /// The warnings that the change touches or causes. It may block.
    pub(super) fn warnings(&self) -> Vec<Diagnostic> {
        let touched = self.changes.iter().filter_map(changed_id).collect();
        let nodes = self.known_nodes();
        let environment = Environment {
            nodes: Some(&nodes),
            dns_names: Some(certificate_names),
        };
        let mut all = self
            .after
            .warnings_since(self.before, &touched, environment);
        all.extend(self.after.rotation_warnings_since(self.before));
        all.extend(self.after.revocation_warnings_since(self.before));
        all.extend(self.after.detachment_warnings_since(self.before));
        all.extend(self.after.withdrawal_warnings_since(self.before));
        all.extend(self.after.plain_text_warnings_since(self.before));
        let configs = [self.before.resources(), self.after.resources()];
        all.extend(
            Confinement::of(self.image, configs)
                .iter()
                .flat_map(Confinement::warnings),
        );
        all.extend(match self.is_manual {
            true => manual_changes::of_owned(self.changes),
            false => manual_changes::overwritten(self.image, self.changes),
        });
        let (mut shown, hidden): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| self.may_read(&it.resource));
        truncate(
            &mut shown,
            "run `skein config validate` on an export to list them",
        );
        shown.extend(self.key_policy_warnings());
        if !hidden.is_empty() {
            let message = "this change causes warnings about resources that you may not read";
            let remedy = "ask an administrator to check it";
            shown.push(summary(message.to_owned(), remedy));
        }
        shown
    }

    fn key_policy_warnings(&self) -> Vec<Diagnostic> {
        if self.image.auth().check_root(self.caller).is_err() {
            return Vec::new();
        }
        let (before, after) = (self.before.resources(), self.after.resources());
        let mut all =
            key_policy::warnings(self.image, before, after, Instant::now() + KEY_CHECK_TIME);
        truncate(&mut all, "apply fewer key policies at once to list them");
        all
    }

    /// The nodes in the status, and those with an identity: xDS clients, and nodes that are away.
    fn known_nodes(&self) -> Vec<KnownNode> {
        let listed = self.nodes.iter().filter_map(|node| {
            let zone = (!node.zone.is_empty()).then(|| ("zone".to_owned(), node.zone.clone()));
            Some(KnownNode {
                name: node.name.parse().ok()?,
                labels: node.labels.clone().into_iter().chain(zone).collect(),
            })
        });
        let identities = stored::identities(self.image).into_iter();
        let identities = identities.filter(|it| it.role.is_node() || it.role == Role::Xds);
        let enrolled = identities.filter_map(|identity| {
            Some(KnownNode {
                name: identity.name.as_str().parse().ok()?,
                labels: identity.labels,
            })
        });
        listed.chain(enrolled).collect()
    }

    /// `resource` is `Kind/name` or `Kind/namespace/name`.
    fn may_read(&self, resource: &str) -> bool {
        let (kind, name) = resource.split_once('/').unwrap_or_default();
        let (namespace, name) = name.split_once('/').unwrap_or((DEFAULT_NAMESPACE, name));
        let key = KeyRange::key(format!("{CONFIG_PREFIX}{namespace}/{kind}/{name}"));
        self.image.auth().check_read(self.caller, &key).is_ok()
    }
}

fn truncate(warnings: &mut Vec<Diagnostic>, remedy: &str) {
    if warnings.len() > WARNINGS_MAX {
        let omitted = warnings.split_off(WARNINGS_MAX).len();
        warnings.push(summary(format!("and {omitted} more"), remedy));
    }
}

fn summary(message: String, remedy: &str) -> Diagnostic {
    Diagnostic {
        resource: String::new(),
        path: String::new(),
        message,
        remedy: remedy.to_owned(),
        location: None,
        is_unresolved: false,
    }
}
