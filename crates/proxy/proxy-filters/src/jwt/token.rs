//! Parses a signed token in its compact form (RFC 7515, 7.1). Nothing here verifies it.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proxy_config::filter::jwt::Algorithm;
use serde_json::Value;

use super::rejection::Rejection;
use crate::api::request::Claims;

/// A well-formed token.
pub(super) struct Token<'a> {
    pub(super) algorithm: Scheme,
    pub(super) key_id: Option<String>,
    pub(super) claims: Claims,
    pub(super) lifetime: Lifetime,
    /// The claims in base64url, without padding.
    pub(super) payload: &'a str,
    /// The encoded header and payload, which the signature covers.
    pub(super) message: &'a str,
    /// In base64url, without padding.
    pub(super) signature: &'a str,
}

impl<'a> Token<'a> {
    /// Keys that the token itself carries or points to (`jwk`, `jku`, `x5c`, `x5u`) are ignored.
    pub(super) fn parse(token: &'a [u8]) -> Result<Self, Rejection> {
        let token = str::from_utf8(token).map_err(|_| Rejection::Malformed)?;
        let (message, signature) = token.rsplit_once('.').ok_or(Rejection::Malformed)?;
        let (header, payload) = message.split_once('.').ok_or(Rejection::Malformed)?;
        let [header, payload, signature] = [header, payload, signature].map(without_padding);
        let (header, claims) = (decode_object(header)?, decode_object(payload)?);
        let algorithm = member(&header, "alg", Value::as_str)?.ok_or(Rejection::Malformed)?;
        let algorithm = Scheme::from_name(algorithm).ok_or(Rejection::UnsupportedAlgorithm)?;
        // RFC 7515, 4.1.11: `crit` lists extensions that must be understood, and none is.
        if header.contains_key("crit") {
            return Err(Rejection::UnsupportedExtension);
        }
        Ok(Self {
            algorithm,
            key_id: member(&header, "kid", Value::as_str)?
                .filter(|id| !id.is_empty())
                .map(str::to_owned),
            lifetime: Lifetime {
                not_before: member(&claims, "nbf", Value::as_f64)?,
                expires: member(&claims, "exp", Value::as_f64)?,
            },
            claims,
            payload,
            message,
            signature,
        })
    }

    pub(super) fn issuer(&self) -> Option<&str> {
        self.claims.get("iss")?.as_str()
    }
}

/// A token's `alg`. A provider has keys for only one of the two kinds.
#[derive(Clone, Copy)]
pub(super) enum Scheme {
    PublicKey(Algorithm),
    Hmac(hmac::Algorithm),
}

impl Scheme {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            _ => Self::PublicKey(Algorithm::from_name(name)?),
        })
    }
}

/// The claims `nbf` and `exp`, in seconds since the epoch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    pub(super) not_before: Option<f64>,
    pub(super) expires: Option<f64>,
}

impl Lifetime {
    /// `now` is the time since the epoch.
    pub(super) fn check(self, now: Duration, skew: Duration) -> Result<(), Rejection> {
        let (now, skew) = (now.as_secs_f64(), skew.as_secs_f64());
        if self.expires.is_some_and(|time| now >= time + skew) {
            return Err(Rejection::Expired);
        }
        if self.not_before.is_some_and(|time| now < time - skew) {
            return Err(Rejection::NotYetValid);
        }
        Ok(())
    }
}

/// RFC 7515 has no padding, but issuers such as AWS load balancers add it. Incorrect padding is
/// left for the decoder to reject.
fn without_padding(part: &str) -> &str {
    let bare = part.trim_end_matches('=');
    match part.len() == bare.len().next_multiple_of(4) {
        true => bare,
        false => part,
    }
}

fn decode_object(encoded: &str) -> Result<Claims, Rejection> {
    let json = URL_SAFE_NO_PAD
        .decode(encoded)
        .map_err(|_| Rejection::Malformed)?;
    serde_json::from_slice(&json).map_err(|_| Rejection::Malformed)
}

/// An optional member, which must have the type that `read` expects.
fn member<'v, T>(
    object: &'v Claims,
    name: &str,
    read: impl FnOnce(&'v Value) -> Option<T>,
) -> Result<Option<T>, Rejection> {
    let value = object.get(name).filter(|value| !value.is_null());
    value
        .map(|value| read(value).ok_or(Rejection::Malformed))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_from_nbf_until_just_before_exp_within_the_skew() {
        let lifetime = Lifetime {
            not_before: Some(100.5),
            expires: Some(200.25),
        };
        for (millis, skew, expected) in [
            (100_499, 0, Err(Rejection::NotYetValid)),
            (100_500, 0, Ok(())),
            (200_249, 0, Ok(())),
            (200_250, 0, Err(Rejection::Expired)),
            (90_499, 10, Err(Rejection::NotYetValid)),
            (90_500, 10, Ok(())),
            (210_249, 10, Ok(())),
            (210_250, 10, Err(Rejection::Expired)),
        ] {
            let result = lifetime.check(Duration::from_millis(millis), Duration::from_secs(skew));
            assert_eq!(result, expected, "{millis} ms, skew {skew} s");
        }
    }
}
