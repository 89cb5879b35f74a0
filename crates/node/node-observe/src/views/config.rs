//! The `config` view.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use control_api::v1;
use mesh_report::view::{Config, Refusal, ResourceRow, ViewError};
use model::ConfigRevision;
use node_config::history;
use proxy_config::{Kind, ResourceId};
use serde::Deserialize;

use crate::views::context::Context;
use crate::views::document;
use crate::views::history::not_kept;
use crate::views::parameters::{Parameters, truncate};

const ROWS: usize = 500;
/// Each query reads every key of the config.
const CONFIG_REFRESH: Duration = Duration::from_secs(10);

pub(super) fn build(context: &Context, parameters: &Parameters) -> Result<Config, ViewError> {
    let (image, requested) = (context.stored()?, parameters.number("version")?);
    let version = requested.map_or_else(|| image.config_revision(), ConfigRevision);
    let stored = history::config_at(image, version).map_err(not_kept)?;
    let kind = parameters.text("kind").map(str::parse::<Kind>).transpose();
    let kind = kind.map_err(|error| ViewError::Invalid(error.to_string()))?;
    let search = parameters.search();

    let ids = stored
        .iter()
        .filter_map(|(key, value)| Some((ResourceId::from_key(str::from_utf8(key).ok()?)?, value)));
    let mut found: Vec<(ResourceId, &Bytes)> = ids
        .filter(|(id, _)| kind.is_none_or(|kind| kind == id.kind))
        .filter(|(id, _)| search.is_empty() || search.matches(&id.to_string()))
        .collect();
    let mut refusals = match version == image.config_revision() {
        true => refusals(&context.status),
        false => HashMap::new(),
    };
    found.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let omitted = truncate(&mut found, parameters.limit(ROWS)?);
    let rows = found.into_iter().map(|(id, value)| ResourceRow {
        id: document::id(id.key().as_bytes()),
        kind: id.kind.to_string(),
        name: id.name.to_string(),
        owner: owner(value),
        refused_by: refusals.remove(&id.to_string()).unwrap_or_default(),
    });
    let text = |resource: &str| {
        let entry = key_of(resource).and_then(|key| stored.get_key_value(key.as_bytes()));
        let text = entry.map(|(key, value)| document::text(key, value));
        text.ok_or_else(|| ViewError::NotFound(format!("version {version} has no such resource")))
    };
    Ok(Config {
        origin: context.origin_every(CONFIG_REFRESH),
        version: version.0,
        resources: rows.collect(),
        omitted,
        document: parameters.text("resource").map(text).transpose()?,
    })
}

/// The store key of `Kind/namespace/name`.
fn key_of(resource: &str) -> Option<String> {
    let (kind, rest) = resource.split_once('/')?;
    let (namespace, name) = rest.split_once('/')?;
    Some(format!("{}{namespace}/{kind}/{name}", model::CONFIG_PREFIX))
}

/// Reads the owner without validating the rest of the resource.
fn owner(value: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Owned {
        owner: Option<String>,
    }
    serde_json::from_slice::<Owned>(value).ok()?.owner
}

/// The live nodes' errors, by the resource as they name it.
fn refusals(status: &v1::StatusResponse) -> HashMap<String, Vec<Refusal>> {
    let mut refusals: HashMap<String, Vec<Refusal>> = HashMap::new();
    let nodes = status.nodes.iter();
    for node in nodes.filter(|node| node.state() != v1::ConfigState::Down) {
        let refused = (node.refused.iter()).map(|it| (it.resource.clone(), &it.fault));
        let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
        let listeners = listeners.map(|it| (format!("{}/{}", Kind::Listener, it.name), &it.fault));
        for (resource, error) in refused.chain(listeners) {
            refusals.entry(resource).or_default().push(Refusal {
                node: node.name.clone(),
                error: error.clone(),
            });
        }
    }
    refusals
}
