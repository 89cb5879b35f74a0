//! What `jwt`, `basic_auth` and `api_key` do before and after they verify credentials.

pub(crate) mod source;

use std::borrow::Cow;
use std::fmt::Write;
use std::sync::Arc;

use http::header::RETRY_AFTER;
use http::{HeaderName, HeaderValue, StatusCode};
use http_head::Token;
use proxy_config::filter::credentials::{CredentialPolicy, Source};

use crate::api::filter::Decision;
use crate::api::metrics::Results;
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;

/// The counters of an authentication filter.
pub(crate) type AuthResults = Results<4>;

pub(crate) fn auth_results(workers: usize) -> AuthResults {
    Results::new(["allowed", "anonymous", "denied", "failed"], workers)
}

/// What a request presents.
pub(crate) enum Presented<'r> {
    /// Credentials that are not verified yet, and the position of their source.
    Credentials { value: Cow<'r, [u8]>, source: usize },
    /// No credentials, and none are required.
    Anonymous,
    /// No credentials, although they are required.
    Missing,
    /// One source has different values. The upstream might read one that was not verified.
    Conflicting,
}

/// What verified credentials tell the access log and the upstream.
pub(crate) struct Identity {
    pub(crate) user: Option<Arc<str>>,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

impl Identity {
    /// A user whose name goes into the trusted headers of `policy`.
    pub(crate) fn named(name: &str, policy: &CredentialPolicy) -> Self {
        let headers = policy.trusted_headers.iter();
        Self {
            user: Some(name.into()),
            headers: headers
                .map(|header| (header.clone(), header_value(name)))
                .collect(),
        }
    }
}

/// Applies a filter's policy to requests on one worker, and counts the results.
#[derive(Clone, Copy)]
pub(crate) struct Authenticator<'a> {
    pub(crate) policy: &'a CredentialPolicy,
    pub(crate) results: &'a AuthResults,
    pub(crate) worker: usize,
}

impl<'a> Authenticator<'a> {
    /// Finds the credentials in the first source that has any, and keeps all out of the access log.
    pub(crate) fn find(self, request: &dyn Request) -> Presented<'_> {
        redact(self.policy, request);
        for (index, source) in self.policy.sources.iter().enumerate() {
            match source::find(source, request) {
                Ok(Some(value)) => {
                    return Presented::Credentials {
                        value,
                        source: index,
                    };
                }
                Ok(None) => {}
                Err(source::Conflict) => return Presented::Conflicting,
            }
        }
        match self.policy.is_optional {
            true => Presented::Anonymous,
            false => Presented::Missing,
        }
    }

    /// Lets a request pass whose credentials in the source at `index` belong to `identity`.
    pub(crate) fn allow(
        self,
        request: &mut dyn Request,
        index: usize,
        identity: &Identity,
    ) -> Decision<'a> {
        let verified = &self.policy.sources[index];
        for source in &self.policy.sources {
            // Credentials in the other sources were not verified, so they are never forwarded.
            let must_remove = match is_same_place(source, verified) {
                true => !self.policy.forwards,
                false => !matches!(source::find(source, request), Ok(None)),
            };
            if must_remove && source::remove(source, request).is_err() {
                let (status, rule) = (StatusCode::BAD_REQUEST, "invalid request target");
                return self.reject(Reply::reject(status, Flag::Denied, rule, rule));
            }
        }
        for (name, value) in &identity.headers {
            request.headers_mut().insert(name, value.clone());
        }
        if let Some(user) = &identity.user {
            let mut log = request.log();
            log.user = Some(user.clone());
            log.user_header = match verified {
                Source::Header { name, .. } => Some(name.clone()),
                _ => None,
            };
        }
        self.results.count(self.worker, "allowed");
        Decision::Continue
    }

    /// Lets a request without credentials pass.
    pub(crate) fn allow_anonymous(self) -> Decision<'a> {
        self.results.count(self.worker, "anonymous");
        Decision::Continue
    }

    pub(crate) fn reject(self, reply: Box<Reply>) -> Decision<'a> {
        let has_failed = reply.flag == Some(Flag::Failed);
        self.results
            .count(self.worker, if has_failed { "failed" } else { "denied" });
        Decision::Reply(reply)
    }
}

/// Keeps the credentials in the query out of the access log and traces. Filters also call this for
/// the response, because an earlier filter may have replied before they saw the request.
pub(crate) fn redact(policy: &CredentialPolicy, request: &dyn Request) {
    for source in &policy.sources {
        source::redact(source, request);
    }
}

fn is_same_place(source: &Source, other: &Source) -> bool {
    match (source, other) {
        (Source::Header { name, .. }, Source::Header { name: other, .. }) => name == other,
        _ => source == other,
    }
}

/// A 401 with this `WWW-Authenticate` challenge.
pub(crate) fn unauthorized(
    rule: impl Into<Cow<'static, str>>,
    message: &str,
    challenge: HeaderValue,
) -> Box<Reply> {
    let mut reply = Reply::reject(StatusCode::UNAUTHORIZED, Flag::Denied, rule, message);
    reply.headers.insert(Token::WwwAuthenticate, challenge);
    reply
}

/// A 503 for credentials that cannot be verified at the moment.
pub(crate) fn unavailable(rule: &'static str) -> Box<Reply> {
    let message = "authentication is temporarily unavailable";
    let mut reply = Reply::reject(StatusCode::SERVICE_UNAVAILABLE, Flag::Failed, rule, message);
    reply
        .headers
        .insert(RETRY_AFTER, HeaderValue::from_static("5"));
    reply
}

/// A `WWW-Authenticate` value (RFC 9110, 11.6.1).
pub(crate) fn challenge(scheme: &str, parameters: &[(&str, &str)]) -> HeaderValue {
    let mut text = scheme.to_owned();
    for (index, (name, value)) in parameters.iter().enumerate() {
        text.extend([if index == 0 { " " } else { ", " }, name, "=\""]);
        for character in value.chars().filter(|it| matches!(it, ' '..='~')) {
            if matches!(character, '"' | '\\') {
                text.push('\\');
            }
            text.push(character);
        }
        text.push('"');
    }
    HeaderValue::try_from(text).expect("it is printable ASCII")
}

/// Any text as a header value that is also valid gRPC metadata. What a header cannot carry is
/// percent-encoded, and so is `%`, so that two users never get the same value.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::try_from(percent_encode(text, b"%")).expect("it is printable ASCII")
}

/// Like [`header_value`], for a comma-separated list. Commas within an item are encoded.
pub(crate) fn list_header_value(items: impl Iterator<Item = impl AsRef<str>>) -> HeaderValue {
    let items: Vec<_> = items
        .map(|item| percent_encode(item.as_ref(), b"%,"))
        .collect();
    HeaderValue::try_from(items.join(",")).expect("it is printable ASCII")
}

fn percent_encode(text: &str, reserved: &[u8]) -> String {
    let mut encoded = String::with_capacity(text.len());
    for (index, byte) in text.bytes().enumerate() {
        // Recipients trim the spaces around a value.
        let is_inner_space = byte == b' ' && index != 0 && index != text.len() - 1;
        if is_inner_space || (byte.is_ascii_graphic() && !reserved.contains(&byte)) {
            encoded.push(byte.into());
        } else {
            write!(encoded, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn header_values_keep_ordinary_text() {
        assert_eq!(
            header_value("Ann Lee <ann@example.com>, admin"),
            "Ann Lee <ann@example.com>, admin"
        );
        assert_eq!(header_value(" é\r\n5% "), "%20%C3%A9%0D%0A5%25%20");
        assert_eq!(list_header_value(["a,b", "c"].into_iter()), "a%2Cb,c");
    }

    #[test]
    fn a_challenge_quotes_its_parameters() {
        let value = challenge("Basic", &[("realm", "a \"b\"\\\n"), ("charset", "UTF-8")]);
        assert_eq!(value, r#"Basic realm="a \"b\"\\", charset="UTF-8""#);
    }

    proptest! {
        #[test]
        fn a_header_value_decodes_to_its_text(text in "(?s)[ %a]{0,3}.{0,8}[ %a]{0,3}") {
            let value = header_value(&text);
            let value = value.to_str().unwrap();
            prop_assert_eq!(value, value.trim());
            let form = format!("v={}", value.replace('+', "%2B").replace('&', "%26"));
            let (_, decoded) = form_urlencoded::parse(form.as_bytes()).next().unwrap();
            prop_assert_eq!(&*decoded, &*text);
        }
    }
}
