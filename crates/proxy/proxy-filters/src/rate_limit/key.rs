//! Hashes the values that select a request's bucket.
//!
//! The hash is keyed, so a client can neither choose values that collide with another client's nor
//! crowd one set of the table. Gossip carries only these hashes. Nodes of different versions and
//! architectures must compute the same ones.

use std::hash::{Hash as _, Hasher as _};

use http::{HeaderName, header};
use proxy_config::filter::rate_limit::KeyPart;
use proxy_config::normalize_host;
use serde_json::Value;
use siphasher::sip::SipHasher13;

use crate::api::request::Request;
use crate::facts::{Facts, Live};
use crate::key_counts::client_network;

/// Stands in for the length of a value that the request does not have.
const MISSING: u64 = u64::MAX;

pub(crate) struct KeyHasher {
    /// Has hashed the limit's id.
    prefix: SipHasher13,
    limit_id: u64,
}

impl KeyHasher {
    /// `description` distinguishes the limit from all others.
    pub(crate) fn new(secret: &[u8; 16], description: &str) -> Self {
        let mut prefix = SipHasher13::new_with_key(secret);
        let limit_id = prefix.hash(description.as_bytes());
        prefix.write(&limit_id.to_le_bytes());
        Self { prefix, limit_id }
    }

    pub(crate) fn limit_id(&self) -> u64 {
        self.limit_id
    }

    pub(super) fn key(&self, parts: &[KeyPart], request: &dyn Request) -> u64 {
        self.known_key(parts, &Live::new(request))
            .unwrap_or(self.limit_id)
    }

    /// `None` if one of the values is unknown.
    pub(crate) fn known_key(&self, parts: &[KeyPart], facts: &impl Facts) -> Option<u64> {
        if parts.is_empty() {
            return Some(self.limit_id);
        }
        let mut hasher = self.prefix;
        for part in parts {
            match part {
                KeyPart::ClientIp => write_client(&mut hasher, facts)?,
                KeyPart::User => {
                    if !write_user(&mut hasher, facts)? {
                        write_client(&mut hasher, facts)?;
                    }
                }
                KeyPart::Route => {
                    let route = facts.route()?;
                    write_value(&mut hasher, Some(route.virtual_host.namespace.as_bytes()));
                    write_value(&mut hasher, Some(route.virtual_host.name.as_bytes()));
                    write_value(&mut hasher, route.name.as_deref().map(str::as_bytes));
                    if route.name.is_none() {
                        hasher.write(&(route.index as u64).to_le_bytes());
                    }
                }
                KeyPart::Header(name) => write_header(&mut hasher, facts, name)?,
                KeyPart::Claim(name) => write_claim(&mut hasher, facts.claim(name)?),
            }
        }
        Some(hasher.finish())
    }
}

/// Identifies a limit's `by` within this process.
pub(crate) fn parts_id(parts: &[KeyPart]) -> u64 {
    let mut hasher = SipHasher13::new();
    parts.hash(&mut hasher);
    hasher.finish()
}

fn write_client(hasher: &mut SipHasher13, facts: &impl Facts) -> Option<()> {
    hasher.write(&client_network(facts.client()?).to_le_bytes());
    Some(())
}

/// Returns whether there is a user.
fn write_user(hasher: &mut SipHasher13, facts: &impl Facts) -> Option<bool> {
    facts.with_user(|user| {
        write_value(hasher, user.map(str::as_bytes));
        user.is_some()
    })
}

fn write_header(hasher: &mut SipHasher13, facts: &impl Facts, name: &HeaderName) -> Option<()> {
    if name == header::HOST {
        let host = normalize_host(facts.host()?).ok();
        write_value(hasher, host.as_deref().map(str::as_bytes));
    } else if facts.is_user_header(name) && facts.with_user(|user| user.is_some())? {
        // An earlier filter has verified this header and may have removed it.
        write_user(hasher, facts)?;
    } else {
        write_value(hasher, facts.header(name)?);
    }
    Some(())
}

fn write_claim(hasher: &mut SipHasher13, claim: Option<&Value>) {
    match claim {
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
