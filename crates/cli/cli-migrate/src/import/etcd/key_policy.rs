//! Deletes the `KeyPolicy` that a new mesh starts with. etcd's clients expect a compaction to remove
//! earlier values, and may write far more often than config changes.

use cli_base::client::changes;
use cli_base::client::session::Session;
use cli_base::error::CommandError;
use control_api::{change, v1};
use proxy_config::{initial_policy, parse_value};
use store_api::etcdserverpb::RangeRequest;

use super::report::Summary;

/// Runs after the cut-over, so that an import that is refused or aborted leaves the policy.
pub(super) async fn delete_if_unedited(session: &Session, summary: &mut Summary) {
    let name = initial_policy::resource().metadata.name.to_string();
    match Box::pin(delete(session)).await {
        Ok(is_deleted) => summary.deleted_key_policy = is_deleted.then_some(name),
        Err(error) => summary.warnings.push(format!(
            "failed to delete KeyPolicy/{name}, which keeps earlier values of all keys: {error}; \
             run `skein config delete KeyPolicy/{name}`"
        )),
    }
}

async fn delete(session: &Session) -> Result<bool, CommandError> {
    let policy = initial_policy::resource();
    let range = RangeRequest {
        key: policy.key().into(),
        ..RangeRequest::default()
    };
    let read = session.store().range(range).await?;
    let stored = read.kvs.first();
    let stored = stored.and_then(|kv| parse_value(&policy.key(), &kv.value).ok());
    if !stored.is_some_and(|it| initial_policy::is_unedited(&it)) {
        return Ok(false);
    }
    let change = change::ApplyRequest {
        deletes: vec![v1::ResourceRef {
            kind: policy.kind().to_string(),
            namespace: policy.metadata.namespace.to_string(),
            name: policy.metadata.name.to_string(),
        }],
        options: Some(change::ChangeOptions {
            message: "skein import etcd".to_owned(),
            ..change::ChangeOptions::default()
        }),
        ..change::ApplyRequest::default()
    };
    let request = change::SubmitRequest {
        change: Some(change),
        // No request of the proxy depends on it.
        accept_impact: true,
        if_revision: read.header.map(|it| it.revision),
    };
    Ok(!changes::submit(session, &request, &[]).await?.refused)
}
