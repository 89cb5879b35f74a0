//! Queries a view of the mesh, as the dashboard does.

use std::time::Duration;

use bytes::Bytes;
use clap::builder::RangedI64ValueParser;
use control_api::MESSAGE_BYTES_MAX;
use control_api::report::views_client::ViewsClient;
use control_api::report::{Parameter, QueryRequest};
use mesh_report::view::{Origin, ViewName};
use serde::de::DeserializeOwned;
use store_api::errors;
use store_client::{CallChannel, ClientError};
use tonic::Code;

use crate::client::cut_off;
use crate::client::session::Session;
use crate::error::CommandError;
use crate::output::Output;

/// How long an instance may be absent from its node's report before it has vanished. A holder needs
/// a moment to reconnect to a node that has restarted.
pub const ABSENCE_MAX: Duration = Duration::from_secs(5);

/// A view with its parameters.
#[derive(Debug, Clone)]
pub struct ViewQuery(QueryRequest);

impl ViewQuery {
    pub fn new(view: ViewName) -> Self {
        Self(QueryRequest {
            view: view.to_string(),
            parameters: Vec::new(),
        })
    }

    /// Adds the parameter, if it has a value.
    pub fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        self.0.parameters.extend(value.map(|value| Parameter {
            name: name.to_owned(),
            value: value.to_string(),
        }));
        self
    }

    /// Fetches the view from the first server that responds.
    pub async fn send<T: DeserializeOwned>(&self, session: &Session) -> Result<T, CommandError> {
        let json = fetch(session, &self.0).await.map_err(query_error)?;
        serde_json::from_slice(&json).map_err(|error| {
            CommandError::failed(format!(
                "failed to decode the response: {error}; check that the node runs the same release"
            ))
        })
    }
}

/// Fetches a view's JSON.
pub async fn fetch(session: &Session, request: &QueryRequest) -> Result<Bytes, ClientError> {
    let call = |channel: CallChannel| {
        let request = request.clone();
        let mut client = ViewsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        async move { Ok(client.query(request).await?.into_inner().json) }
    };
    let json: Bytes = session.store().read(call).await?;
    let corrected = Box::pin(cut_off::correct_view(session, &request.view, &json)).await;
    Ok(corrected.unwrap_or(json))
}

/// One line for each node whose report a view lacks, and one for a lost quorum.
pub fn missing_nodes(origin: &Origin) -> impl Iterator<Item = String> {
    let missing = origin.missing.iter();
    let missing = missing.map(|it| format!("not included: {} {}", it.node, it.reason));
    missing.chain(origin.quorum_loss.clone())
}

/// Writes [`missing_nodes`] to standard error.
pub fn note_missing_nodes(origin: &Origin, output: &mut Output<'_>) {
    missing_nodes(origin).for_each(|line| output.note(&line));
}

/// The parser of `--limit`.
pub fn parse_limit() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..)
}

/// Puts a resource name without a namespace into that of `--namespace`.
pub fn qualified(name: String, session: &Session) -> String {
    match session.namespace() {
        Some(namespace) if !name.contains('/') => format!("{namespace}/{name}"),
        _ => name,
    }
}

/// A resource name without the default namespace.
pub fn short_name(name: &str) -> &str {
    name.strip_prefix("default/").unwrap_or(name)
}

fn query_error(error: ClientError) -> CommandError {
    let bare = |message: &str| message.trim_start_matches("skein: ").to_owned();
    match error {
        ClientError::NotFound { message } => CommandError::not_found(bare(&message)),
        // etcd's errors about a missing user have this code too, and another prefix.
        ClientError::Answered {
            code: Code::InvalidArgument,
            message,
            ..
        } if errors::cause(&message).is_none() => CommandError::usage(bare(&message)),
        other => other.into(),
    }
}
