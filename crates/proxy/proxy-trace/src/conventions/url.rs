//! The parts of a URL as attributes, without anything that may be a credential.

use crate::batch::Text;

const REDACTED: &str = "REDACTED";

/// Writes a query with the names of its parameters but without their values. Any parameter may hold
/// an API key or a token, so a list of known names would not do.
pub(super) fn write_query(query: &str, text: &mut Text<'_>) {
    for (index, parameter) in query.split('&').enumerate() {
        if text.is_full() {
            return;
        }
        if index > 0 {
            text.push("&");
        }
        // A parameter without a value may itself be a token, perhaps with base64 padding.
        if let Some((name, _)) = parameter.trim_end_matches('=').split_once('=') {
            text.push(name);
            text.push("=");
        }
        text.push(REDACTED);
    }
}

/// The address and port of a host; `None` if it is malformed or has user information.
pub(super) fn server<'a>(host: &'a str, scheme: &str) -> Option<(&'a str, u16)> {
    if host.is_empty() || host.as_bytes().contains(&b'@') {
        return None;
    }
    let (address, port) = match host.strip_prefix('[') {
        Some(literal) => literal.split_once(']')?,
        None => host.split_at((host.bytes().position(|byte| byte == b':')).unwrap_or(host.len())),
    };
    let port = match (port, scheme) {
        ("" | ":", "https") => 443,
        ("" | ":", _) => 80,
        _ => port.strip_prefix(':')?.parse().ok()?,
    };
    Some((address, port))
}
