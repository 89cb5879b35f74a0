//! Converts between Envoy's discovery messages and those of a session.
//!
//! A version has the form `REVISION/HASH`. The hash identifies the content on every node. The
//! revision tells a node whether a client that reconnects is ahead of it.

use std::collections::BTreeMap;

use prost_types::value::Kind;
use tonic::Status;
use xds_resources::{Resource, ResourceType};

use crate::discovery::{
    self, Any, DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
    Node, UserAgentVersion,
};
use crate::message::{Names, Protocol, Request, Response, Resume};
use crate::source::{ClientInfo, ClientKind};

/// A longer NACK message is truncated.
const ERROR_BYTES_MAX: usize = 1024;
/// A client with a longer id, zone or label is refused.
const NODE_TEXT_BYTES_MAX: usize = 256;
/// A client with more labels is refused.
const LABELS_MAX: usize = 64;

/// The request message of a protocol variant.
pub(crate) trait WireRequest: prost::Message + Default + 'static {
    type Response: prost::Message + 'static;
    const PROTOCOL: Protocol;

    fn node(&self) -> Option<&Node>;

    /// `None` for a type that Skein does not serve. The protocol has no error for that.
    fn into_request(self) -> Option<Request>;

    fn response(response: &Response) -> Self::Response;
}

impl WireRequest for DiscoveryRequest {
    type Response = DiscoveryResponse;
    const PROTOCOL: Protocol = Protocol::StateOfTheWorld;

    fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    fn into_request(self) -> Option<Request> {
        Some(Request {
            kind: ResourceType::from_type_url(&self.type_url)?,
            names: Names::All(self.resource_names),
            nonce: self.response_nonce.parse().ok(),
            error: (self.error_detail).map(|it| printable(it.message.trim_end(), ERROR_BYTES_MAX)),
            resume: (!self.version_info.is_empty()).then(|| Resume {
                revision: parse_version(&self.version_info).map_or(0, |it| it.revision),
                hash: parse_version(&self.version_info).map(|it| it.hash),
                versions: Vec::new(),
            }),
        })
    }

    fn response(response: &Response) -> DiscoveryResponse {
        DiscoveryResponse {
            version_info: response_version(response),
            resources: response.resources.iter().map(|it| any(it)).collect(),
            type_url: response.kind.type_url().to_owned(),
            nonce: response.nonce.to_string(),
        }
    }
}

impl WireRequest for DeltaDiscoveryRequest {
    type Response = DeltaDiscoveryResponse;
    const PROTOCOL: Protocol = Protocol::Delta;

    fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    fn into_request(self) -> Option<Request> {
        let mut resume = Resume::default();
        for (name, version) in self.initial_resource_versions {
            let version = parse_version(&version);
            resume.revision = resume.revision.max(version.map_or(0, |it| it.revision));
            resume.versions.push((name, version.map(|it| it.hash)));
        }
        Some(Request {
            kind: ResourceType::from_type_url(&self.type_url)?,
            names: Names::Changes {
                subscribe: self.resource_names_subscribe,
                unsubscribe: self.resource_names_unsubscribe,
            },
            nonce: self.response_nonce.parse().ok(),
            error: (self.error_detail).map(|it| printable(it.message.trim_end(), ERROR_BYTES_MAX)),
            resume: (!resume.versions.is_empty()).then_some(resume),
        })
    }

    fn response(response: &Response) -> DeltaDiscoveryResponse {
        let resources = response.resources.iter().map(|it| discovery::Resource {
            name: it.name.to_string(),
            version: format_version(response.revision, it.version),
            value: Some(any(it)),
        });
        DeltaDiscoveryResponse {
            system_version_info: response_version(response),
            resources: resources.collect(),
            type_url: response.kind.type_url().to_owned(),
            removed_resources: response.removed.iter().map(|it| it.to_string()).collect(),
            nonce: response.nonce.to_string(),
        }
    }
}

fn any(resource: &Resource) -> Any {
    Any {
        type_url: resource.kind.type_url().to_owned(),
        value: resource.bytes.clone(),
    }
}

#[derive(Clone, Copy)]
struct Version {
    revision: i64,
    hash: u64,
}

fn response_version(response: &Response) -> String {
    let hashes = response.resources.iter().map(|it| it.version);
    format_version(response.revision, hashes.fold(0, |all, hash| all ^ hash))
}

fn format_version(revision: i64, hash: u64) -> String {
    format!("{revision}/{hash:016x}")
}

/// `None` for a version from another control plane, such as Istio's `2026-01-01T00:00:00Z/12`.
fn parse_version(text: &str) -> Option<Version> {
    let (revision, hash) = text.split_once('/').filter(|(_, hash)| hash.len() == 16)?;
    Some(Version {
        revision: revision.parse().ok()?,
        hash: u64::from_str_radix(hash, 16).ok()?,
    })
}

/// Reads the `Node` of a stream's first request.
pub(crate) fn client_info(node: Option<&Node>) -> Result<ClientInfo, Status> {
    let Some(node) = node.filter(|node| !node.id.is_empty()) else {
        return Err(Status::invalid_argument(
            "the first request has no node id; set node.id in the client's bootstrap",
        ));
    };
    let version = match &node.user_agent_version {
        Some(UserAgentVersion::Text(text)) => printable(text, NODE_TEXT_BYTES_MAX),
        Some(UserAgentVersion::Build(build)) => (build.version.as_ref())
            .map(|it| format!("{}.{}.{}", it.major_number, it.minor_number, it.patch))
            .unwrap_or_default(),
        None => String::new(),
    };
    // For example "gRPC Go", "gRPC Java" and "gRPC C-core linux".
    let is_grpc = node.user_agent_name.to_ascii_lowercase().contains("grpc");
    let zone = node.locality.as_ref().filter(|it| !it.zone.is_empty());
    Ok(ClientInfo {
        id: checked(&node.id, "node.id")?,
        kind: if is_grpc {
            ClientKind::Grpc
        } else {
            ClientKind::Envoy
        },
        version,
        labels: labels(node)?,
        zone: (zone.map(|it| checked(&it.zone, "node.locality.zone"))).transpose()?,
    })
}

fn labels(node: &Node) -> Result<BTreeMap<String, String>, Status> {
    const PATH: &str = "node.metadata.labels";
    let labels = (node.metadata.as_ref()).and_then(|it| it.fields.get("labels")?.kind.as_ref());
    let Some(Kind::StructValue(labels)) = labels else {
        return Ok(BTreeMap::new());
    };
    if labels.fields.len() > LABELS_MAX {
        return Err(Status::invalid_argument(format!(
            "{PATH} has too many entries; use at most {LABELS_MAX}"
        )));
    }
    let mut texts = BTreeMap::new();
    for (key, value) in &labels.fields {
        if let Some(Kind::StringValue(value)) = &value.kind {
            texts.insert(checked(key, PATH)?, checked(value, PATH)?);
        }
    }
    Ok(texts)
}

/// Text that selects config is refused rather than altered, which could select something else.
fn checked(text: &str, path: &str) -> Result<String, Status> {
    if text.len() > NODE_TEXT_BYTES_MAX || text.contains(char::is_control) {
        return Err(Status::invalid_argument(format!(
            "{path} is invalid; use at most {NODE_TEXT_BYTES_MAX} bytes, and no control characters"
        )));
    }
    Ok(text.to_owned())
}

/// Escapes control characters, and truncates the result to `limit` bytes.
fn printable(text: &str, limit: usize) -> String {
    const ELLIPSIS: char = '…';
    let mut result = String::new();
    for character in text.chars() {
        if character.is_control() {
            result.extend(character.escape_default());
        } else {
            result.push(character);
        }
        if result.len() > limit {
            result.truncate(result.floor_char_boundary(limit - ELLIPSIS.len_utf8()));
            result.push(ELLIPSIS);
            break;
        }
    }
    result
}
