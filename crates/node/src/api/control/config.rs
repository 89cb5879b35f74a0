//! `skein.v1.Config`: applies many resources in one atomic change, and rotates the data key.
//!
//! A request becomes one guarded transaction. The store's admission validates it like any other
//! write.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use control_api::v1;
use control_api::v1::config_server::Config;
use model::ConfigRevision;
use proxy_config::{Kind, Resource, ResourceId, parse_value};
use store_api::verdict::Proposed;
use store_mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteOp, Image, KeyRange, Op, PutOp, TxnOp,
};
use store_server::{CommandResponse, StoreServer, caller_of};
use tonic::{Request, Response, Status};

use crate::config::admission::ConfigAdmission;
use crate::secrets::data_keys::DataKeys;
use crate::secrets::seal::prepare_secret;

/// Applies config through one node's store.
#[derive(Clone)]
pub(crate) struct ConfigService {
    pub(crate) server: StoreServer,
    /// Validates dry runs, which are never proposed.
    pub(crate) admission: Arc<ConfigAdmission>,
    pub(crate) keys: DataKeys,
}

impl Config for ConfigService {
    async fn apply(
        &self,
        request: Request<v1::ApplyRequest>,
    ) -> Result<Response<v1::ApplyResponse>, Status> {
        let server = &self.server;
        let deadline = server.leader_deadline(request.metadata());
        let caller = caller_of(&request);
        let request = request.into_inner();
        let desired = DesiredState::read(&request)?;
        for _ in 0..ATTEMPTS_MAX {
            // Diff against the committed state, not a possibly stale local one. If that read fails,
            // nothing was written and the client may retry on another node.
            let image = server.linearizable_image(deadline).await;
            let image = image.map_err(|status| Proposed::No.mark(status))?;
            let plan = desired.plan(&image, &self.keys)?;
            let now = (image.config_revision(), image.revision());
            let command = Command::Txn(plan.txn());
            // The response contains the resources, so the caller must be authorized for their keys.
            server.authorize(&caller, &command, deadline).await?;
            if plan.ops.is_empty() {
                return Ok(Response::new(apply_response(now.0, now.1, plan)));
            }
            if request.dry_run {
                self.dry_run(image, command).await?;
                return Ok(Response::new(apply_response(now.0, now.1, plan)));
            }
            let written = server.writer().submit(&caller, command, deadline).await?;
            if matches!(&written.response, CommandResponse::Txn(txn) if txn.succeeded) {
                let (config_revision, revision) = (written.config_revision, written.revision);
                return Ok(Response::new(apply_response(
                    config_revision,
                    revision,
                    plan,
                )));
            }
        }
        Err(Proposed::No.mark(Status::aborted(
            "skein: the resources are being changed concurrently; nothing was changed, try \
             again",
        )))
    }

    async fn rotate_data_key(
        &self,
        request: Request<v1::RotateDataKeyRequest>,
    ) -> Result<Response<v1::RotateDataKeyResponse>, Status> {
        // Only a leader can complete the rotation, so require one.
        let deadline = self.server.leader_deadline(request.metadata());
        let reached = self.server.linearizable_image(deadline).await;
        reached.map_err(|status| Proposed::No.mark(status))?;
        let keys = self.keys.clone();
        let rotated = tokio::task::spawn_blocking(move || keys.rotate()).await;
        let rotated =
            rotated.map_err(|join_error| Status::internal(format!("skein: {join_error}")))?;
        let refused = |error| {
            let text = format!("skein: failed to create a data key: {error}");
            Proposed::No.mark(Status::failed_precondition(text))
        };
        let key_id = rotated.map_err(refused)?.into();
        Ok(Response::new(v1::RotateDataKeyResponse { key_id }))
    }
}

impl ConfigService {
    async fn dry_run(&self, image: Image, command: Command) -> Result<(), Status> {
        let admission = Arc::clone(&self.admission);
        let result = tokio::task::spawn_blocking(move || admission.dry_run(&image, command)).await;
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(refusal)) => Err(refused(&refusal.message)),
            Err(join_error) => Err(Status::internal(format!(
                "skein: config validation failed unexpectedly: {join_error}"
            ))),
        }
    }
}

fn refused(message: &str) -> Status {
    Status::invalid_argument(format!("{}{message}", control_api::REFUSAL_PREFIX))
}

/// The requested state of each resource, by key; `None` deletes it.
struct DesiredState(BTreeMap<String, (ResourceId, Option<Resource>)>);

/// How often a change is planned when its resources are modified concurrently.
const ATTEMPTS_MAX: usize = 5;

/// The transaction that reaches the desired state, and the change that it makes to each resource.
struct Plan {
    /// Requires every key in the request, even an unchanged one, to be as it was when planning.
    compares: Vec<Compare>,
    ops: Vec<Op>,
    changes: Vec<v1::Change>,
}

impl DesiredState {
    fn read(request: &v1::ApplyRequest) -> Result<Self, Status> {
        let mut desired = BTreeMap::new();
        for document in &request.documents {
            let resource = resource(document)?;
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
        for deletion in &request.deletes {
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

    fn plan(&self, image: &Image, keys: &DataKeys) -> Result<Plan, Status> {
        let mut plan = Plan {
            compares: Vec::new(),
            ops: Vec::new(),
            changes: Vec::new(),
        };
        for (key, (id, after)) in &self.0 {
            let kv = image.get(key.as_bytes());
            plan.compares.push(Compare {
                range: KeyRange::key(key.clone()),
                result: CompareResult::Equal,
                target: CompareTarget::Mod(kv.map_or(0, |kv| kv.mod_revision)),
            });
            let before = kv.map(|kv| kv.value.clone());
            let after = after
                .clone()
                .map(|after| after.with_fault_starts_of(before.as_deref()))
                .map(|after| prepare_secret(keys, after, before.as_ref()));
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
    fn txn(&self) -> TxnOp {
        TxnOp {
            compares: self.compares.clone(),
            success: self.ops.clone(),
            failure: Vec::new(),
        }
    }
}

/// Parses a document with the same strictness as a direct write.
fn resource(document: &v1::Document) -> Result<Resource, Status> {
    let text = std::str::from_utf8(&document.json).map_err(|_| {
        refused(&format!(
            "{}: the document is not valid UTF-8",
            document.source
        ))
    })?;
    let parsed = proxy_config::parse_documents(&document.source, text);
    let lines = |errors: &[proxy_config::Diagnostic]| {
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
    // The stored form must parse under its own key.
    parse_value(&only.key(), &only.canonical_json()).map_err(|errors| lines(&errors))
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

fn reference(id: &ResourceId) -> v1::ResourceRef {
    v1::ResourceRef {
        kind: id.kind.as_str().to_owned(),
        namespace: id.name.namespace.to_string(),
        name: id.name.name.to_string(),
    }
}

fn label(id: &ResourceId) -> String {
    format!("{}/{}", id.kind.as_str(), id.name)
}

fn apply_response(config_revision: ConfigRevision, revision: i64, plan: Plan) -> v1::ApplyResponse {
    v1::ApplyResponse {
        config_revision: config_revision.0,
        revision,
        changes: plan.changes,
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal, Response as Applied};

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
        let request = v1::ApplyRequest {
            documents: documents.to_vec(),
            deletes: deletes.iter().map(named).collect(),
            ..v1::ApplyRequest::default()
        };
        DesiredState::read(&request).unwrap()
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
