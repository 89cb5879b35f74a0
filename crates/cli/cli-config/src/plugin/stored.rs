//! Names a Plugin on the command line, and reads it from the store.

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use proxy_config::compiled::ResourceName;
use proxy_config::{DEFAULT_NAMESPACE, Kind, Name, Reference, Resource, ResourceId, parse_value};
use store_api::etcdserverpb::RangeRequest;

/// The Plugin that `NAME` or `NAMESPACE/NAME` refers to, given `--namespace`.
pub(super) fn id(reference: &Reference, session: &Session) -> Result<ResourceId, CommandError> {
    let namespace = session.namespace().unwrap_or(DEFAULT_NAMESPACE);
    let parsed = namespace.parse::<Name>();
    parsed.map_err(|error| CommandError::usage(format!("--namespace: {error}")))?;
    let name: ResourceName = reference.resolve(&namespace.into());
    if session.namespace().is_some() && *name.namespace != *namespace {
        return Err(CommandError::usage(format!(
            "{reference} conflicts with `--namespace {namespace}`; specify the namespace only once"
        )));
    }
    let kind = Kind::Plugin;
    Ok(ResourceId { kind, name })
}

/// The stored Plugin; `None` if there is none, or this version cannot read it.
pub(super) async fn read(
    session: &Session,
    id: &ResourceId,
) -> Result<Option<Resource>, CommandError> {
    let request = RangeRequest {
        key: id.key().into(),
        ..Default::default()
    };
    let response = session.store().range(request).await?;
    let stored = response.kvs.first();
    Ok(stored.and_then(|kv| parse_value(&id.key(), &kv.value).ok()))
}
