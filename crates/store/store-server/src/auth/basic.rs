//! HTTP's Basic authentication (RFC 7617).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, header};
use store_api::errors;
use tonic::Status;

/// A user name and its password.
pub(crate) struct Credentials {
    pub(super) name: String,
    pub(super) password: String,
}

/// `None` if the request does not use this scheme.
pub(crate) fn credentials(headers: &HeaderMap) -> Option<Result<Credentials, Status>> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, encoded) = value.split_at_checked("basic ".len())?;
    let decode = || {
        // Many clients send ISO-8859-1, whatever the challenge asks for (RFC 7617, B.2).
        let text = String::from_utf8(STANDARD.decode(encoded.trim_ascii()).ok()?)
            .unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect());
        let (name, password) = text.split_once(':')?;
        Some(Credentials {
            name: name.to_owned(),
            password: password.to_owned(),
        })
    };
    (scheme.eq_ignore_ascii_case(b"basic ")).then(|| decode().ok_or_else(errors::auth_failed))
}
