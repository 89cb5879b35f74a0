//! `skein.v1.Config`: one atomic change of many resources, or what it would change.
//!
//! Owns the translation into one guarded transaction. Never decides whether the change is good: the
//! store's admission does, here and for everybody else's writes alike.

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
    /// For dry runs: the judge without the vote.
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
            // A change is told against what is committed now, not what this node has heard of.
            // When that cannot be known, nothing was written: the caller may ask another node.
            let image = server.linearizable_image(deadline).await;
            let image = image.map_err(|status| Proposed::No.mark(status))?;
            let plan = desired.plan(&image, &self.keys)?;
            let now = (image.config_revision(), image.revision());
            let command = Command::Txn(plan.txn());
            // What is told of a resource is for those who may read its key.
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
            "skein: others keep changing the same resources; nothing was changed, try again",
        )))
    }

    async fn rotate_data_key(
        &self,
        request: Request<v1::RotateDataKeyRequest>,
    ) -> Result<Response<v1::RotateDataKeyResponse>, Status> {
        // Without a leader nobody would go on with it.
        let deadline = self.server.leader_deadline(request.metadata());
        let reached = self.server.linearizable_image(deadline).await;
        reached.map_err(|status| Proposed::No.mark(status))?;
        let keys = self.keys.clone();
        let rotated = tokio::task::spawn_blocking(move || keys.rotate()).await;
        let rotated =
            rotated.map_err(|join_error| Status::internal(format!("skein: {join_error}")))?;
        let refused = |error| {
            let text = format!("skein: cannot keep a new data key: {error}");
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
                "skein: the check ended early: {join_error}"
            ))),
        }
    }
}

fn refused(message: &str) -> Status {
    Status::invalid_argument(format!("{}{message}", control_api::REFUSAL_PREFIX))
}

/// What a request asks for: `None` deletes.
struct DesiredState(BTreeMap<String, (ResourceId, Option<Resource>)>);

/// How often a change is planned anew because the same resources changed under it.
const ATTEMPTS_MAX: usize = 5;

/// The operations that make it so, and what each resource's change is.
struct Plan {
    /// Each wanted key is as it was when this was planned, those that stay unchanged too.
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
                    "{label}: it is given twice; keep one of the two"
                )));
            }
        }
        for deletion in &request.deletes {
            let id = id(deletion)?;
            if desired.insert(id.key(), (id.clone(), None)).is_some() {
                return Err(refused(&format!(
                    "{}: it is named twice; keep one",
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

/// The resource of a document, parsed as strictly as any other writer's.
fn resource(document: &v1::Document) -> Result<Resource, Status> {
    let text = std::str::from_utf8(&document.json)
        .map_err(|_| refused(&format!("{}: it is not UTF-8 text", document.source)))?;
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
    // What is stored must read back from its key.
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

    /// Whether the plan was carried out; the guard of the config revision is admission's.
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
    fn a_plan_that_another_change_overtook_changes_nothing_and_is_made_anew() {
        let (mut machine, keys) = (Machine::new(), DataKeys::for_test());
        let plan = desired(&[cluster("a", 1), cluster("same", 1)], &[])
            .plan(&machine.image(), &keys)
            .unwrap();
        assert!(apply(&mut machine, &plan));
        // One is changed, one stays as it is, one does not exist and is to be deleted.
        let mine = desired(&[cluster("a", 2), cluster("same", 1)], &["gone"]);
        for theirs in [cluster("a", 3), cluster("same", 4), cluster("gone", 5)] {
            let stale = mine.plan(&machine.image(), &keys).unwrap();
            let other = desired(&[theirs], &[])
                .plan(&machine.image(), &keys)
                .unwrap();
            assert!(apply(&mut machine, &other));
            let before = machine.image().revision();
            assert!(
                !apply(&mut machine, &stale),
                "what was told is not true any more"
            );
            assert_eq!(machine.image().revision(), before);
            let fresh = mine.plan(&machine.image(), &keys).unwrap();
            assert_eq!(
                fresh.changes.len(),
                stale.changes.len() + fresh_deletes(&fresh)
            );
            assert!(apply(&mut machine, &fresh));
            assert!(
                mine.plan(&machine.image(), &keys).unwrap().ops.is_empty(),
                "it is in force"
            );
        }
    }

    fn fresh_deletes(plan: &Plan) -> usize {
        let deleted = |change: &&v1::Change| change.action() == v1::Action::Deleted;
        plan.changes.iter().filter(deleted).count()
    }
}
