//! Host functions for properties: Envoy's attributes, and the values that plugins set.
//!
//! The encodings are Envoy's. An integer is 64 bits, little-endian; a time or a duration is an
//! integer of nanoseconds; a boolean is one byte; a map is encoded like headers.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use http::Version;
use tls::PeerIdentity;

use super::system::unix_time;
use crate::abi::{Status, pairs, path_segments, trim_path};
use crate::guest::{Guest, HostResult};
use crate::plugin::Plugin;
use crate::state::State;
use crate::state::attributes::Attributes;
use crate::state::fields::Fields;
use crate::state::stream::{Message, Stream};

/// The limits for the properties that plugins set on one context.
const PROPERTIES_MAX: usize = 256;
const PROPERTIES_BYTES_MAX: usize = 1 << 20;
/// No attribute has a longer path.
const SEGMENTS_MAX: usize = 3;
/// Envoy stores the properties that plugins set under this path.
const FILTER_STATE_PREFIX: &[u8] = b"filter_state\0wasm.";

pub(super) fn get(guest: &mut Guest<'_>, arguments: [u32; 4]) -> HostResult {
    let [path, path_size, value_out, size_out] = arguments;
    guest.return_bytes(value_out, size_out, |memory, state, out| {
        let path = memory.read(path, path_size)?;
        let stream = state.streams.get(&state.effective_context);
        for message in stream.iter().flat_map(|it| [&it.request, &it.response]) {
            let maps = message.headers.iter().chain(&message.trailers);
            memory.charge(maps.map(Fields::search_cost).sum());
        }
        *out = find(state, path).ok_or(Status::NotFound)?;
        Ok(())
    })
}

pub(super) fn set(guest: &mut Guest<'_>, arguments: [u32; 4]) -> HostResult {
    let [path, path_size, value, value_size] = arguments;
    let (memory, state) = guest.split();
    let path = trim_path(memory.read(path, path_size)?);
    let value = memory.read(value, value_size)?;
    let properties = match state.streams.get_mut(&state.effective_context) {
        Some(stream) => &mut stream.properties,
        None => &mut state.root_properties,
    };
    memory.charge(8 * properties.len());
    let others = properties.iter().filter(|(own, _)| *own != path);
    let bytes: usize = others
        .clone()
        .map(|(path, value)| path.len() + value.len())
        .sum();
    if others.count() >= PROPERTIES_MAX || bytes + path.len() + value.len() > PROPERTIES_BYTES_MAX {
        return Err(Status::BadArgument.into());
    }
    properties.insert(path.to_vec(), value.to_vec());
    Ok(())
}

/// Attributes come first, so that a plugin cannot forge one for the plugins after it.
fn find(state: &State, path: &[u8]) -> Option<Vec<u8>> {
    let stream = state.streams.get(&state.effective_context);
    let segments = path_segments(path).take(SEGMENTS_MAX + 1);
    let segments: Vec<_> = segments
        .map(|it| str::from_utf8(it).unwrap_or("?"))
        .collect();
    let attribute = plugin_attribute(&state.plugin, &segments);
    if let Some(value) = attribute.or_else(|| stream_attribute(stream?, &segments)) {
        return Some(value);
    }
    if matches!(
        segments[..],
        ["request" | "response" | "connection" | "upstream", ..]
    ) {
        return None;
    }
    let key = trim_path(path.strip_prefix(FILTER_STATE_PREFIX).unwrap_or(path));
    let own = stream.and_then(|stream| stream.properties.get(key));
    own.or_else(|| state.root_properties.get(key)).cloned()
}

fn plugin_attribute(plugin: &Plugin, path: &[&str]) -> Option<Vec<u8>> {
    let names = plugin.names.as_ref();
    match path {
        ["plugin_name"] => text(names.map_or("plugin", |names| &names.plugin)),
        ["plugin_root_id"] => text(&plugin.settings.root_id),
        ["plugin_vm_id"] => text(""),
        ["node", "id"] | ["xds", "node", "id"] => text(names.map_or("node", |names| &names.node)),
        // Unspecified.
        ["listener_direction"] | ["xds", "listener_direction"] => integer(0),
        _ => None,
    }
}

fn stream_attribute(stream: &Stream, path: &[&str]) -> Option<Vec<u8>> {
    let attributes = stream.attributes.as_ref()?;
    match path {
        ["request", rest @ ..] => request_attribute(&stream.request, attributes, rest),
        ["response", "flags"] => integer(attributes.response_flags.load(Ordering::Relaxed)),
        ["response", "code_details"] => text(attributes.code_details.as_ref()?),
        ["response", rest @ ..] => response_attribute(&stream.response, rest),
        ["source", part] => address_part(attributes.source, part),
        ["destination", part] => address_part(attributes.destination, part),
        ["upstream", "address"] => text(attributes.endpoint.as_ref()?),
        ["upstream", "port"] => {
            let (_, port) = attributes.endpoint.as_ref()?.rsplit_once(':')?;
            integer(port.parse().ok()?)
        }
        ["connection", "mtls"] => Some(vec![attributes.peer.is_some().into()]),
        ["connection", "id"] | ["connection_id"] => integer(attributes.connection_id?),
        ["connection", "requested_server_name"] => {
            text(attributes.server_name.as_deref().unwrap_or_default())
        }
        ["connection", "tls_version"] => text(attributes.tls_version?),
        ["connection", name] => certificate_attribute(attributes.peer.as_ref()?, name),
        ["cluster_name"] | ["xds", "cluster_name"] => text(attributes.cluster.as_ref()?),
        ["xds", "virtual_host_name"] => text(&attributes.virtual_host),
        ["route_name"] | ["xds", "route_name"] => {
            text(attributes.route.as_deref().unwrap_or_default())
        }
        _ => None,
    }
}

fn request_attribute(request: &Message, attributes: &Attributes, path: &[&str]) -> Option<Vec<u8>> {
    let headers = request.headers.as_ref()?;
    let header = |name: &str| headers.get(name.as_bytes()).map(<[u8]>::to_vec);
    let target_part = |index| {
        let mut parts = headers.get(b":path")?.splitn(2, |byte| *byte == b'?');
        Some(parts.nth(index).unwrap_or_default().to_vec())
    };
    let elapsed = attributes.started.elapsed();
    match path {
        ["path"] => header(":path"),
        ["url_path"] => target_part(0),
        ["query"] => target_part(1),
        ["host"] | ["headers", "host"] => header(":authority"),
        ["scheme"] => header(":scheme"),
        ["method"] => header(":method"),
        ["referer"] => header("referer"),
        ["useragent"] => header("user-agent"),
        ["id"] => header("x-request-id"),
        ["time"] => integer(unix_time().saturating_sub(elapsed).as_nanos() as u64),
        ["duration"] => integer(elapsed.as_nanos() as u64),
        ["protocol"] => text(match attributes.version {
            Version::HTTP_10 => "HTTP/1.0",
            Version::HTTP_11 => "HTTP/1.1",
            Version::HTTP_2 => "HTTP/2",
            _ => "HTTP/3",
        }),
        ["size"] => integer(
            headers
                .number("content-length")
                .unwrap_or(request.body_bytes),
        ),
        _ => message_attribute(request, path),
    }
}

fn response_attribute(response: &Message, path: &[&str]) -> Option<Vec<u8>> {
    match path {
        ["code"] => integer(response.headers.as_ref()?.number(":status")?),
        ["grpc_status"] => {
            let mut maps = response.trailers.iter().chain(&response.headers);
            integer(maps.find_map(|fields| fields.number("grpc-status"))?)
        }
        ["size"] => integer(response.body_bytes),
        _ => message_attribute(response, path),
    }
}

fn message_attribute(message: &Message, path: &[&str]) -> Option<Vec<u8>> {
    let (fields, rest) = match path {
        ["headers", rest @ ..] => (message.headers.as_ref()?, rest),
        ["trailers", rest @ ..] => (message.trailers.as_ref()?, rest),
        ["total_size"] => {
            let maps = message.headers.iter().chain(&message.trailers);
            return integer(message.body_bytes + maps.map(|it| it.bytes() as u64).sum::<u64>());
        }
        _ => return None,
    };
    match rest {
        [] => {
            let mut map = Vec::new();
            pairs::encode(fields.pairs(), &mut map);
            Some(map)
        }
        [name] => {
            let is_named = |(own, _): &pairs::Pair<'_>| own.eq_ignore_ascii_case(name.as_bytes());
            let values: Vec<_> = fields.pairs().filter(is_named).map(|(_, it)| it).collect();
            (!values.is_empty()).then(|| values.join(&b','))
        }
        _ => None,
    }
}

fn certificate_attribute(peer: &PeerIdentity, name: &str) -> Option<Vec<u8>> {
    text(match name {
        "subject_peer_certificate" => peer.subject.as_ref()?,
        "dns_san_peer_certificate" => peer.dns_sans.first()?,
        "uri_san_peer_certificate" => peer.uri_sans.first()?,
        "sha256_peer_certificate_digest" => &peer.fingerprint,
        _ => return None,
    })
}

fn address_part(address: SocketAddr, part: &str) -> Option<Vec<u8>> {
    match part {
        "address" => text(SocketAddr::new(address.ip().to_canonical(), address.port())),
        "port" => integer(address.port().into()),
        _ => None,
    }
}

fn text(value: impl Display) -> Option<Vec<u8>> {
    Some(value.to_string().into_bytes())
}

fn integer(value: u64) -> Option<Vec<u8>> {
    Some(value.to_le_bytes().into())
}
