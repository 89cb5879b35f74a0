//! Turns the requested state of resources into one guarded transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use control_api::v1;
use model::ConfigRevision;
use model::reason::Reason;
use node_config::history::{self, Access, Action, Delivery, Difference};
use node_config::kept::Kept;
use node_trust::secrets::data_keys::DataKeys;
use node_trust::secrets::seal::prepare_secret;
use node_trust::secrets::values::{assume_unchanged, keep_unchanged};
use proxy_config::{Kind, Name, Resource, ResourceId, parse_value};
use proxy_syntax::expansion::ExpansionLimit;
use serde::Deserialize;
use store_api::refusal::{ConfigDiagnostic, config_refused};
use store_mvcc::{
    Caller, Compare, CompareResult, CompareTarget, DeleteOp, Image, KeyRange, Op, PutOp, TxnOp,
};
use tonic::Status;

use crate::control::verdict::Acceptance;

pub(super) fn refused(message: &str) -> Status {
    refused_for(&ConfigDiagnostic::lines(message))
}

pub(super) fn refused_for(diagnostics: &[ConfigDiagnostic]) -> Status {
    config_refused(Reason::InvalidConfig, diagnostics, usize::MAX)
}

/// The requested state of each resource, by key; `None` deletes it.
#[derive(Clone)]
pub(super) struct DesiredState(BTreeMap<String, (ResourceId, Option<Resource>)>);

/// The transaction that reaches the desired state, and the change that it makes to each resource.
#[derive(Default)]
pub(super) struct Plan {
    /// Requires every key in the request, even an unchanged one, to be as it was when planning.
    pub(super) compares: Vec<Compare>,
    pub(super) ops: Vec<Op>,
    pub(super) changes: Vec<v1::Change>,
    /// The plan is out of date after any config change, not only after one of its own keys.
    pub(super) reads_whole_config: bool,
    /// The version of the active roll-out, which the plan undoes.
    pub(super) ends_rollout: Option<ConfigRevision>,
    /// The version whose config a rollback restores.
    pub(super) restored: Option<ConfigRevision>,
    /// Replaces the requested delivery.
    pub(super) delivery: Option<Delivery>,
    /// Set for a rollback that is refused for the lost protections that this does not cover.
    pub(super) acceptance: Option<Acceptance>,
    /// The Secrets whose later values a rollback keeps.
    pub(super) kept_secrets: Vec<String>,
}

impl DesiredState {
    pub(super) fn read(
        documents: &[v1::Document],
        deletes: &[v1::ResourceRef],
    ) -> Result<Self, Status> {
        let mut desired = BTreeMap::new();
        let mut limit = ExpansionLimit::for_input(documents.iter().map(|it| it.json.len()).sum());
        for document in documents {
            let resource = resource(document, &mut limit)?;
            let id = resource.id();
            if desired
                .insert(resource.key(), (id.clone(), Some(resource)))
                .is_some()
            {
                let label = label(&id);
                return Err(refused(&format!(
                    "{label}: it is specified twice; remove one of the two"
                )));
            }
        }
        for deletion in deletes {
            let id = id(deletion)?;
            if desired.insert(id.key(), (id.clone(), None)).is_some() {
                return Err(refused(&format!(
                    "{}: it is specified twice; remove one of the two",
                    label(&id)
                )));
            }
        }
        Ok(Self(desired))
    }

    /// The resources to create or replace.
    pub(super) fn resources_mut(&mut self) -> impl Iterator<Item = &mut Resource> {
        self.0
            .values_mut()
            .filter_map(|(_, resource)| resource.as_mut())
    }

    /// Adds the state of a resource, unless it already has one.
    pub(super) fn insert_unless_requested(&mut self, id: ResourceId, state: Option<Resource>) {
        self.0.entry(id.key()).or_insert((id, state));
    }

    /// Makes the unchanged plain values of Secrets count as unchanged, if `caller` may write them.
    /// Any other caller could use that to guess a value.
    pub(super) fn keep_secret_values(&mut self, image: &Image, keys: &DataKeys, caller: &Caller) {
        let access = Access::new(image, caller);
        for secret in self.resources_mut().filter(|it| it.kind() == Kind::Secret) {
            let key = secret.key().into_bytes();
            if access.controls(&key) {
                keep_unchanged(keys, secret, image.get(key.as_slice()).map(|kv| kv.value()));
            }
        }
    }

    /// For a dry run: leaves out the plain values of the Secrets that `access` may not write. Returns
    /// those Secrets, unless they change in another way.
    pub(super) fn skip_secret_values(
        &mut self,
        image: &Image,
        access: &Access<'_>,
    ) -> Vec<v1::ResourceRef> {
        let mut skipped = Vec::new();
        for secret in self.resources_mut().filter(|it| it.kind() == Kind::Secret) {
            let key = secret.key().into_bytes();
            let stored = image.get(key.as_slice()).map(|kv| kv.value());
            if !access.controls(&key) && assume_unchanged(secret, stored) {
                skipped.push(reference(&secret.id()));
            }
        }
        skipped
    }

    pub(super) fn plan(&self, image: &Image, keys: &DataKeys) -> Result<Plan, Status> {
        self.plan_ending(image, keys, None)
    }

    /// The same for a change that may replace the version of the active roll-out.
    pub(super) fn plan_ending(
        &self,
        image: &Image,
        keys: &DataKeys,
        ends_rollout: Option<ConfigRevision>,
    ) -> Result<Plan, Status> {
        let (mut plan, kept) = (Plan::default(), Kept::new(image, ends_rollout));
        for (key, (id, after)) in &self.0 {
            let kv = image.get(key.as_bytes());
            plan.compares.push(Compare {
                range: KeyRange::key(key.clone()),
                result: CompareResult::Equal,
                target: CompareTarget::Mod(kv.map_or(0, |kv| kv.mod_revision)),
            });
            let before = kv.map(|kv| kv.shared_value());
            let after = kept
                .resource(id, after.clone())
                .or_else(|| kept.placeholder(id, &self.0))
                .map(|after| after.with_fault_starts_of(before.as_deref()))
                .map(|after| prepare_secret(keys, after, before.as_deref()));
            let after = after.transpose();
            let after = after.map_err(|refusal| refused(&refusal.message))?;
            let shown = after
                .as_ref()
                .map(Resource::redacted_json)
                .unwrap_or_default();
            let after = after.map(|after| Bytes::from(after.canonical_json()));
            let action = match (&before, after) {
                (None, None) => continue,
                (Some(_), None) => {
                    plan.ops
                        .push(Op::Delete(DeleteOp::new(KeyRange::key(key.clone()))));
                    v1::Action::Deleted
                }
                (Some(before), Some(after)) if *before == after => v1::Action::Unchanged,
                (before, Some(after)) => {
                    plan.ops.push(Op::Put(PutOp::new(key.clone(), after)));
                    if before.is_none() {
                        v1::Action::Created
                    } else {
                        v1::Action::Changed
                    }
                }
            };
            let mut change = v1::Change {
                resource: Some(reference(id)),
                before: before.unwrap_or_default(),
                after: shown.into(),
                ..v1::Change::default()
            };
            change.set_action(action);
            plan.changes.push(change);
        }
        Ok(plan)
    }
}

impl Plan {
    pub(super) fn txn(&self) -> TxnOp {
        TxnOp {
            compares: self.compares.clone(),
            success: self.ops.clone(),
            failure: Vec::new(),
        }
    }
}

/// Parses a document with the same strictness as a direct write.
fn resource(document: &v1::Document, limit: &mut ExpansionLimit) -> Result<Resource, Status> {
    if let Some(resource) = proxy_config::parse_canonical(&document.json) {
        let charged = limit.charge(document.json.len());
        return charged.map(|()| resource).map_err(|text| refused(&text));
    }
    let text = std::str::from_utf8(&document.json).map_err(|_| {
        refused(&format!(
            "{}: the document is not valid UTF-8",
            document.source
        ))
    })?;
    let parsed = proxy_config::parse_documents(&document.source, text);
    let lines = |errors: &[proxy_syntax::Diagnostic]| {
        let lines: Vec<_> = errors.iter().map(ToString::to_string).collect();
        refused(&lines.join("\n"))
    };
    let mut resources = parsed.map_err(|errors| lines(&errors))?;
    let only = resources
        .pop()
        .filter(|_| resources.is_empty())
        .ok_or_else(|| {
            refused(&format!(
                "{}: a document must be exactly one resource",
                document.source
            ))
        })?;
    let stored = only.canonical_json();
    limit.charge(stored.len()).map_err(|text| refused(&text))?;
    // The stored form must parse under its own key.
    parse_value(&only.key(), &stored).map_err(|errors| lines(&errors))
}

fn id(reference: &v1::ResourceRef) -> Result<ResourceId, Status> {
    let kind: Kind = reference
        .kind
        .parse()
        .map_err(|error: proxy_config::ParseKindError| refused(&error.to_string()))?;
    let namespace = match reference.namespace.as_str() {
        "" => proxy_config::DEFAULT_NAMESPACE,
        given => given,
    };
    let name = proxy_config::compiled::ResourceName {
        namespace: namespace.into(),
        name: reference.name.as_str().into(),
    };
    Ok(ResourceId { kind, name })
}

pub(super) fn reference(id: &ResourceId) -> v1::ResourceRef {
    v1::ResourceRef {
        kind: id.kind.as_str().to_owned(),
        namespace: id.name.namespace.to_string(),
        name: id.name.name.to_string(),
    }
}

/// The owner of a stored resource, without parsing the rest.
pub(super) fn owner_of(value: &[u8]) -> Option<Name> {
    #[derive(Deserialize)]
    struct Owned {
        owner: Name,
    }
    let owned = serde_json::from_slice::<Owned>(value);
    owned.ok().map(|owned| owned.owner)
}

pub(super) fn label(id: &ResourceId) -> String {
    format!("{}/{}", id.kind.as_str(), id.name)
}

/// A difference for display, without private keys.
pub(super) fn describe(difference: &Difference) -> v1::Change {
    let shown = |value: &Option<Bytes>| {
        let redacted = |value| history::redacted(&difference.key, value);
        value.as_ref().map(redacted).unwrap_or_default()
    };
    v1::Change {
        resource: difference.id().as_ref().map(reference),
        action: action(difference.action()).into(),
        before: shown(&difference.before),
        after: shown(&difference.after),
    }
}

pub(super) fn action(action: Action) -> v1::Action {
    match action {
        Action::Created => v1::Action::Created,
        Action::Changed => v1::Action::Changed,
        Action::Deleted => v1::Action::Deleted,
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, Machine, Proposal, Response as Applied};

    use super::*;

    fn cluster(name: &str, port: u16) -> v1::Document {
        let json =
            format!(r#"{{"kind":"Cluster","name":"{name}","endpoints":["10.0.0.1:{port}"]}}"#);
        v1::Document {
            source: "in.json".to_owned(),
            json: json.into(),
        }
    }

    fn desired(documents: &[v1::Document], deletes: &[&str]) -> DesiredState {
        let named = |name: &&str| v1::ResourceRef {
            kind: "Cluster".to_owned(),
            name: (*name).to_owned(),
            ..v1::ResourceRef::default()
        };
        let deletes: Vec<_> = deletes.iter().map(named).collect();
        DesiredState::read(documents, &deletes).unwrap()
    }

    /// Applies the plan with the config guard that admission would add. Returns whether it
    /// succeeded.
    fn apply(machine: &mut Machine, plan: &Plan) -> bool {
        let outcome = machine.apply(&Proposal {
            config_guard: Some(machine.image().config_revision()),
            ..Proposal::new(Command::Txn(plan.txn()))
        });
        match outcome.result.unwrap() {
            Applied::Txn(txn) => txn.succeeded,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_stale_plan_changes_nothing_and_replanning_succeeds() {
        let (mut machine, keys) = (Machine::new(), DataKeys::for_test());
        let plan = desired(&[cluster("a", 1), cluster("same", 1)], &[])
            .plan(&machine.image(), &keys)
            .unwrap();
        assert!(apply(&mut machine, &plan));
        // One resource changes, one is unchanged, and one to delete does not exist.
        let mine = desired(&[cluster("a", 2), cluster("same", 1)], &["gone"]);
        for theirs in [cluster("a", 3), cluster("same", 4), cluster("gone", 5)] {
            let stale = mine.plan(&machine.image(), &keys).unwrap();
            let other = desired(&[theirs], &[])
                .plan(&machine.image(), &keys)
                .unwrap();
            assert!(apply(&mut machine, &other));
            let before = machine.image().revision();
            assert!(!apply(&mut machine, &stale), "the plan is stale");
            assert_eq!(machine.image().revision(), before);
            let fresh = mine.plan(&machine.image(), &keys).unwrap();
            assert_eq!(
                fresh.changes.len(),
                stale.changes.len() + fresh_deletes(&fresh)
            );
            assert!(apply(&mut machine, &fresh));
            assert!(
                mine.plan(&machine.image(), &keys).unwrap().ops.is_empty(),
                "nothing is left to do"
            );
        }
    }

    fn fresh_deletes(plan: &Plan) -> usize {
        let deleted = |change: &&v1::Change| change.action() == v1::Action::Deleted;
        plan.changes.iter().filter(deleted).count()
    }
}
