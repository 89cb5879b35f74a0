//! Hashes the values that select a request's bucket.
//!
//! The hash is keyed, so a client can neither choose values that collide with another client's nor
//! crowd one set of the table. Gossip carries only these hashes. Nodes of different versions and
//! architectures must compute the same ones.

use std::hash::Hasher as _;

use http::{HeaderName, header};
use proxy_config::filter::jwt::find_claim;
use proxy_config::filter::rate_limit::KeyPart;
use proxy_config::normalize_host;
use serde_json::Value;
use siphasher::sip::SipHasher13;

use crate::api::request::Request;
use crate::key_counts::client_network;

/// Stands in for the length of a value that the request does not have.
const MISSING: u64 = u64::MAX;

pub(super) struct KeyHasher {
    /// Has hashed the limit's id.
    prefix: SipHasher13,
    limit_id: u64,
}

impl KeyHasher {
    /// `description` distinguishes the limit from all others.
    pub(super) fn new(secret: &[u8; 16], description: &str) -> Self {
        let mut prefix = SipHasher13::new_with_key(secret);
        let limit_id = prefix.hash(description.as_bytes());
        prefix.write(&limit_id.to_le_bytes());
        Self { prefix, limit_id }
    }

    pub(super) fn limit_id(&self) -> u64 {
        self.limit_id
    }

    pub(super) fn key(&self, parts: &[KeyPart], request: &dyn Request) -> u64 {
        if parts.is_empty() {
            return self.limit_id;
        }
        let mut hasher = self.prefix;
        for part in parts {
            match part {
                KeyPart::ClientIp => write_client(&mut hasher, request),
                KeyPart::User => {
                    let log = request.log();
                    write_value(&mut hasher, log.user.as_deref().map(str::as_bytes));
                    if log.user.is_none() {
                        write_client(&mut hasher, request);
                    }
                }
                KeyPart::Route => {
                    let route = request.route();
                    write_value(&mut hasher, Some(route.virtual_host.namespace.as_bytes()));
                    write_value(&mut hasher, Some(route.virtual_host.name.as_bytes()));
                    write_value(&mut hasher, route.name.as_deref().map(str::as_bytes));
                    if route.name.is_none() {
                        hasher.write(&(route.index as u64).to_le_bytes());
                    }
                }
                KeyPart::Header(name) => write_header(&mut hasher, request, name),
                KeyPart::Claim(name) => write_claim(&mut hasher, request, name),
            }
        }
        hasher.finish()
    }
}

fn write_client(hasher: &mut SipHasher13, request: &dyn Request) {
    hasher.write(&client_network(request.client_ip()).to_le_bytes());
}

fn write_header(hasher: &mut SipHasher13, request: &dyn Request, name: &HeaderName) {
    if name == header::HOST {
        let host = normalize_host(request.host()).ok();
        return write_value(hasher, host.as_deref().map(str::as_bytes));
    }
    // An earlier filter has verified this header and may have removed it.
    let log = request.log();
    if let Some(user) = log
        .user
        .as_deref()
        .filter(|_| log.user_header.as_ref() == Some(name))
    {
        return write_value(hasher, Some(user.as_bytes()));
    }
    // The upstream may read either of two values, so the other could select a fresh bucket.
    let mut values = request.headers().get_all(name);
    let only = values.next().filter(|_| values.next().is_none());
    write_value(hasher, only.map(|value| value.as_bytes()));
}

fn write_claim(hasher: &mut SipHasher13, request: &dyn Request, name: &str) {
    match request.claims().and_then(|claims| find_claim(claims, name)) {
        None | Some(Value::Null) => write_value(hasher, None),
        Some(Value::String(text)) => write_value(hasher, Some(text.as_bytes())),
        Some(other) => write_value(hasher, Some(other.to_string().as_bytes())),
    }
}

/// The length comes first, so that no two lists of values give the same bytes.
fn write_value(hasher: &mut SipHasher13, value: Option<&[u8]>) {
    let length = value.map_or(MISSING, |value| value.len() as u64);
    hasher.write(&length.to_le_bytes());
    hasher.write(value.unwrap_or_default());
}
