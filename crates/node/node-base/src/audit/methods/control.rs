//! The targets of Skein's own methods.

use std::any::Any;

use bytes::Bytes;
use control_api::{backup, certificate, change, forward, identity as api, report, service, v1};
use mesh_identity::{IdentityId, Role, TokenId};
use serde::Deserialize;
use serde_json::{Value, json};
use store_api::verdict::REFUSAL_KEY;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::read;
use crate::audit::entry::{list, text};

fn rollback(request: change::RollbackRequest) -> Value {
    let texts = |all: Vec<String>| (!all.is_empty()).then(|| list(all, |it| text(it).into()));
    json!({
        "version": request.version,
        "accept": texts(request.accepted),
        "accept_impact": request.accept_impact.then_some(true),
        "restored_secrets": texts(request.restored_secrets),
    })
}

pub(super) fn config(action: &str, request: Bytes, succeeded: bool) -> Option<Value> {
    match action {
        "Config/Apply" => read(request, |it: v1::ApplyRequest| {
            requested(&it.documents, &it.deletes)
        }),
        "Changes/Apply" => read(request, |it: change::ApplyRequest| {
            requested(&it.documents, &it.deletes)
        }),
        "Proposals/Submit" => read(request, |it: change::SubmitRequest| {
            let change = it.change.unwrap_or_default();
            let mut target = requested(&change.documents, &change.deletes);
            target["accept_impact"] = it.accept_impact.then_some(true).into();
            target
        }),
        "Namespaces/Rollback" => read(request, |it: change::NamespaceRollbackRequest| {
            let mut target = rollback(it.request.unwrap_or_default());
            target["namespace"] = json!(text(it.namespace));
            target
        }),
        "Changes/Rollback" => read(request, rollback),
        "Rollouts/Steer" => read(
            request,
            |it: change::SteerRequest| json!({ "step": it.action().as_str_name().strip_prefix("STEER_ACTION_") }),
        ),
        "Holders/Restart" => read(request, |it: report::RestartRequest| {
            json!({
                "service": text(it.service),
                "node": text(it.node),
                "holder": text(it.holder),
                "force": it.force.then_some(true),
                "retry": it.retry.then_some(true),
                "skip_traffic_check": it.skip_traffic_check.then_some(true),
            })
        }),
        "Certificates/Renew" => read(
            request,
            |it: certificate::RenewRequest| json!({ "host": text(it.host) }),
        ),
        "Recovery/SetKey" => read(request, |it: backup::SetKeyRequest| {
            // An invalid one may be the private key, pasted in its place.
            json!({ "public_key": succeeded.then(|| text(it.public_key)) })
        }),
        "Views/Query" => read(
            request,
            |it: report::QueryRequest| json!({ "view": text(it.view) }),
        ),
        "Forwarding/Check" | "Forwarding/Open" => read(
            request,
            |it: forward::Target| json!({ "service": text(it.service), "port": it.port }),
        ),
        "Issuance/Issue" => read(request, |it: service::IssueRequest| {
            services(it.certificates.into_iter().filter_map(|it| it.service))
        }),
        "Instances/Register" => read(request, |it: service::RegisterRequest| {
            services(it.instances.into_iter().filter_map(|it| it.service))
        }),
        _ => None,
    }
}

pub(super) fn identities(action: &str, request: Bytes) -> Option<Value> {
    // What is not a valid id may be a whole token, pasted in its place.
    let token = |id: String| id.parse::<TokenId>().is_ok().then_some(id);
    let identity = |id: String| json!({ "id": id.parse::<IdentityId>().is_ok().then_some(id) });
    let join = |name: String, proof: Option<api::TokenProof>| {
        let token = proof.and_then(|proof| token(proof.id));
        json!({ "name": text(name), "token": token })
    };
    match action {
        "Enrollment/Check" => read(request, |it: api::CheckRequest| join(it.name, it.token)),
        "Enrollment/Join" => read(request, |it: api::JoinRequest| join(it.name, it.token)),
        "Enrollment/Renew" => read(request, |it: api::RenewRequest| identity(it.identity_id)),
        "Identity/CreateToken" => read(
            request,
            |it: api::CreateTokenRequest| json!({ "role": role(it.role) }),
        ),
        "Fleet/CreateToken" => read(
            request,
            |it: api::CreateFleetTokenRequest| json!({ "role": it.token.and_then(|it| role(it.role)), "replace": it.replace }),
        ),
        "Identity/RevokeToken" => read(
            request,
            |it: api::RevokeTokenRequest| json!({ "token": token(it.id) }),
        ),
        "Identity/CreateXdsIdentity" => read(
            request,
            |it: api::CreateXdsIdentityRequest| json!({ "name": text(it.name) }),
        ),
        "Identity/RemoveIdentity" => {
            read(request, |it: api::RemoveIdentityRequest| identity(it.id))
        }
        "Fleet/UpdateAddresses" => read(
            request,
            |it: api::Addresses| json!({ "gossip_address": text(it.gossip) }),
        ),
        "Identity/RotateCa" | "Fleet/RotateAnchor" => {
            read(request, |it: api::RotateCaRequest| json!({ "now": it.now }))
        }
        "Adoption/Adopt" => read(
            request,
            |it: api::AdoptRequest| json!({ "finish": it.finish }),
        ),
        _ => None,
    }
}

pub(super) fn of_response(response: &dyn Any) -> Option<Value> {
    if let Some(it) = response.downcast_ref::<change::SubmitResponse>() {
        let committed = it.change.as_ref().filter(|_| !it.refused)?;
        let mut target = of_response(committed)?;
        let impact: Value = serde_json::from_slice(&it.impact).unwrap_or_default();
        if let Some(ids) = impact["accepted"].as_array().filter(|it| !it.is_empty()) {
            target["accept"] = list(ids.iter().filter_map(Value::as_str), |id| text(id).into());
        }
        Some(target)
    } else if let Some(it) = response.downcast_ref::<change::ChangeResponse>() {
        let mut target = applied(it.result.as_ref()?);
        target["staged"] = it.staged.then_some(true).into();
        target["version"] = (it.restored_version != 0)
            .then_some(it.restored_version)
            .into();
        Some(target)
    } else if let Some(it) = response.downcast_ref::<change::SteerResponse>() {
        Some(json!({ "version": it.rollout.as_ref()?.version }))
    } else if let Some(it) = response.downcast_ref::<v1::RotateDataKeyResponse>() {
        Some(json!({ "key_id": it.key_id }))
    } else if let Some(it) = response.downcast_ref::<api::CreateTokenResponse>() {
        let token = it.info.as_ref()?;
        Some(json!({ "token": token.id, "uses": token.uses, "expires_at": token.expires_at }))
    } else if let Some(it) = response.downcast_ref::<api::JoinResponse>() {
        it.identity.as_ref().map(identity)
    } else if let Some(it) = response.downcast_ref::<api::CreateXdsIdentityResponse>() {
        it.identity.as_ref().map(identity)
    } else if let Some(it) = response.downcast_ref::<api::RemoveIdentityResponse>() {
        it.identity.as_ref().map(identity)
    } else {
        response.downcast_ref().map(applied)
    }
}

/// The refusal in a successful response: of a change for its impact, or of a node's service.
pub(in crate::audit) fn refusal_in(response: &dyn Any) -> Option<Status> {
    if let Some(it) = response.downcast_ref::<change::SubmitResponse>() {
        let mut refusal = Status::failed_precondition("");
        let reason = MetadataValue::from_static("impact");
        refusal.metadata_mut().insert(REFUSAL_KEY, reason);
        return it.refused.then_some(refusal);
    }
    let issued = response.downcast_ref::<service::IssueResponse>();
    let registered = response.downcast_ref::<service::RegisterResponse>();
    let is_denied = issued
        .is_some_and(|it| it.certificates.iter().any(|it| !it.refusal.is_empty()))
        || registered.is_some_and(|it| !it.refusals.is_empty());
    is_denied.then(|| Status::permission_denied(""))
}

/// Whether the call only kept alive a request that is recorded already.
pub(in crate::audit) fn is_repetition(response: &dyn Any) -> bool {
    let restart = response.downcast_ref::<report::RestartResponse>();
    restart.is_some_and(|it| it.repeated)
}

/// The fields that identify a document.
#[derive(Default, Deserialize)]
struct Heading {
    kind: String,
    namespace: Option<String>,
    name: String,
}

fn requested(documents: &[v1::Document], deletes: &[v1::ResourceRef]) -> Value {
    let documents = documents.iter().map(|it| ("apply", document_name(it)));
    let deletes = deletes.iter().map(|it| ("delete", resource_name(it)));
    let resources = list(
        documents.chain(deletes),
        |(verb, name)| json!({ verb: name }),
    );
    json!({ "resources": resources })
}

fn applied(response: &v1::ApplyResponse) -> Value {
    let changes = response
        .changes
        .iter()
        .filter(|it| it.action() != v1::Action::Unchanged);
    let resources = list(changes, |change| {
        let name = change.resource.as_ref().map(resource_name);
        match change.action() {
            v1::Action::Deleted => json!({ "delete": name }),
            _ => json!({ "apply": name }),
        }
    });
    json!({ "resources": resources, "config_revision": response.config_revision })
}

fn document_name(document: &v1::Document) -> String {
    // YAML is too costly to parse here. The result of the call names the resources that it changed.
    let Ok(Heading {
        kind,
        namespace,
        name,
    }) = serde_json::from_slice(&document.json)
    else {
        return text(&document.source);
    };
    let namespace = namespace
        .as_deref()
        .unwrap_or(proxy_config::DEFAULT_NAMESPACE);
    text(format!("{kind}/{namespace}/{name}"))
}

fn resource_name(it: &v1::ResourceRef) -> String {
    text(format!("{}/{}/{}", it.kind, it.namespace, it.name))
}

fn services(names: impl Iterator<Item = service::ServiceName>) -> Value {
    let names = list(names, |it| {
        text(format!("{}/{}", it.namespace, it.name)).into()
    });
    json!({ "services": names })
}

fn identity(identity: &api::IdentityInfo) -> Value {
    json!({ "name": text(&identity.name), "role": role(identity.role), "id": identity.id })
}

fn role(number: i32) -> Option<String> {
    Role::from_api(number).map(|role| role.to_string())
}
