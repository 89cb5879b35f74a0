//! The request target: host, path and query, in the form that is matched and forwarded.
//!
//! Implements the precedence between the target and the `Host` header (RFC 9112, 3.2).

use std::borrow::Cow;

use http::{HeaderName, Method, Version};
use http_head::{HeaderList, Token, Value};
use proxy_config::compiled::{EscapedSlashes, Rewrite, RewriteError, UrlRules};
use proxy_config::{PathError, RequestPath, normalize_host, split_host};

use crate::protocol::message::{HeadError, RequestHead, split_query};

/// A request's destination.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Target<'a> {
    /// As the client wrote it, including the port.
    pub(crate) host: &'a str,
    /// The normalised name and the port of `host`, if parsing has found them without a copy.
    pub(crate) split_host: Option<(&'a str, Option<u16>)>,
    pub(crate) path: RequestPath<'a>,
    /// Includes the leading `?`; empty if there is no query.
    pub(crate) query: &'a str,
}

impl<'a> Target<'a> {
    /// Parses the target and the `Host` header. An absolute target overrides `Host`, which is still
    /// required. `is_tls` describes the downstream connection.
    pub(crate) fn parse(
        head: &'a RequestHead,
        rules: impl Into<UrlRules>,
        is_tls: bool,
    ) -> Result<Self, HeadError> {
        Self::parse_for_host(head, rules.into(), is_tls, |_| None)
    }

    /// The same, where `of_host` returns a host's own `escaped_slashes`. It is called only if the
    /// path has an escaped slash.
    #[inline(always)]
    pub(crate) fn parse_for_host(
        head: &'a RequestHead,
        rules: UrlRules,
        is_tls: bool,
        of_host: impl FnOnce(&str) -> Option<EscapedSlashes>,
    ) -> Result<Self, HeadError> {
        let host_field = host_header(head)?;
        let target = head.target();
        let malformed = |error: PathError| HeadError::Malformed(error.reply_body());
        rules.check_characters(target).map_err(malformed)?;
        if head.method == Method::CONNECT {
            return Self::parse_connect(match head.version {
                Version::HTTP_2 | Version::HTTP_3 => host_field,
                _ => target,
            });
        }
        let (host, rest) = if target.starts_with('/') {
            (host_field, target)
        } else if let Some(absolute) = strip_scheme(target, is_tls) {
            let end = absolute.find(['/', '?']).unwrap_or(absolute.len());
            absolute.split_at(end)
        } else if target == "*" && head.method == Method::OPTIONS {
            (host_field, target)
        } else {
            return Err(HeadError::Malformed("the request target is malformed"));
        };
        let split_host = match split_host(host) {
            Ok((Cow::Borrowed(name), port)) => Some((name, port)),
            Ok(_) => None,
            Err(_) => return Err(HeadError::Malformed("the host is malformed")),
        };
        let (path, query) = split_query(rest);
        let path = match path {
            "" => RequestPath::from_normalized("/".into()),
            "*" => RequestPath::from_normalized(path.into()),
            path => {
                let read = |setting| RequestPath::new(path, rules.with_escaped_slashes(setting));
                match read(Some(EscapedSlashes::Refuse)) {
                    Err(PathError::EscapedSlash) => read(of_host(host)).map_err(malformed)?,
                    result => result.map_err(malformed)?,
                }
            }
        };
        Ok(Self {
            host,
            split_host,
            path,
            query,
        })
    }

    /// The target that the upstream gets. `headers` are the ones that it gets.
    #[inline(always)]
    pub(crate) fn rewrite(
        &'a self,
        rewrite: &'a Rewrite,
        headers: &'a HeaderList,
    ) -> Result<Self, RewriteError> {
        let single_value = |name: &HeaderName| {
            let mut values = headers.get_all(name);
            let only = values.next().filter(|_| values.next().is_none());
            only.and_then(|value| value.to_str().ok())
        };
        Ok(Self {
            host: rewrite.host.apply(self.host, single_value),
            split_host: None,
            path: RequestPath::from_normalized(rewrite.path.apply(&self.path)?),
            query: self.query,
        })
    }

    /// The target of CONNECT is a host and a port, and nothing else (RFC 9110, 9.3.6).
    fn parse_connect(authority: &'a str) -> Result<Self, HeadError> {
        let port = authority.rsplit_once(':').map(|(_, port)| port.parse());
        let has_port = matches!(port, Some(Ok(1..=u16::MAX)));
        if !has_port || normalize_host(authority).is_err() {
            return Err(HeadError::Malformed(
                "the target of CONNECT is not host:port",
            ));
        }
        Ok(Self {
            host: authority,
            split_host: None,
            path: RequestPath::from_normalized("/".into()),
            query: "",
        })
    }
}

/// Fuzz check: a forwarded target parses to the same value again, and parsing `grpc-timeout` does
/// not panic.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_target_round_trip(head: &RequestHead, rules: UrlRules) {
    let _ = crate::protocol::grpc::timeout(&head.headers);
    let Ok(parsed) = Target::parse(head, rules, false) else {
        return;
    };
    if head.method == Method::CONNECT || parsed.path.normalized == "*" {
        return;
    }
    let mut forwarded = head.clone();
    forwarded.target = format!("{}{}", parsed.path.full(), parsed.query);
    let host = Value::new(parsed.host.as_bytes()).expect("the host came from a header or a target");
    forwarded.headers.insert(Token::Host, host);
    assert_eq!(
        Target::parse(&forwarded, rules, false).as_ref(),
        Ok(&parsed)
    );
}

/// The `Host` header. In every HTTP version it must occur exactly once and be text.
#[inline(always)]
fn host_header(head: &RequestHead) -> Result<&str, HeadError> {
    let mut values = head.headers.get_all(Token::Host);
    match (values.next().map(Value::to_str), values.next()) {
        (Some(Ok(host)), None) => Ok(host),
        (None, _) => Err(HeadError::Malformed("the host header is missing")),
        (_, Some(_)) => Err(HeadError::Malformed("there is more than one host header")),
        (Some(Err(_)), None) => Err(HeadError::Malformed("the host is malformed")),
    }
}

/// Strips `http://`, or `https://` on a TLS connection. Accepting `https://` on a plaintext one
/// would let the client choose which scheme the upstream sees.
fn strip_scheme(target: &str, is_tls: bool) -> Option<&str> {
    let known = ["http://", "https://"].into_iter();
    let mut known = known.take(if is_tls { 2 } else { 1 });
    known.find_map(|scheme| {
        let (prefix, rest) = target.split_at_checked(scheme.len())?;
        prefix.eq_ignore_ascii_case(scheme).then_some(rest)
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    fn head(method: Method, target: &str, hosts: &[&str]) -> RequestHead {
        let mut head = RequestHead {
            method,
            target: target.to_owned(),
            ..RequestHead::default()
        };
        for host in hosts {
            head.headers
                .append(Token::Host, Value::new(host.as_bytes()).unwrap());
        }
        head
    }

    #[test]
    fn parses_every_target_form() {
        for (target, host, path, query) in [
            ("/a?b=/c?d", "h:80", "/a", "?b=/c?d"),
            ("/a/../b//c", "h:80", "/b/c", ""),
            ("http://Other:1/x?y", "Other:1", "/x", "?y"),
            ("HTTP://other", "other", "/", ""),
            ("http://other?y", "other", "/", "?y"),
        ] {
            let head = head(Method::GET, target, &["h:80"]);
            let read = Target::parse(&head, EscapedSlashes::Refuse, false).unwrap();
            assert_eq!(
                (read.host, &*read.path.normalized, read.query),
                (host, path, query)
            );
        }
        let secure = head(Method::GET, "HTTPS://other:1/x", &["h"]);
        let read = Target::parse(&secure, EscapedSlashes::Refuse, true).unwrap();
        assert_eq!((read.host, &*read.path.normalized), ("other:1", "/x"));
        let all = head(Method::OPTIONS, "*", &["h"]);
        assert_eq!(
            Target::parse(&all, EscapedSlashes::Refuse, false)
                .unwrap()
                .path
                .normalized,
            "*"
        );
    }

    #[test]
    fn rejects_ambiguous_targets() {
        for (target, hosts) in [
            ("/", &[][..]),
            ("/", &["a", "a"]),
            ("/", &["a", "b"]),
            ("/", &[""]),
            ("/", &["user@a"]),
            ("/", &["a b"]),
            ("*", &["a"]),
            ("a:443", &["a"]),
            ("https://a/", &["a"]),
            ("http:///x", &["a"]),
            ("http://u@a/x", &["a"]),
            ("http://a/x", &[]),
            ("/../a", &["a"]),
            ("/a%00", &["a"]),
            ("/é", &["a"]),
            ("/?é", &["a"]),
            ("/a%2fb", &["a"]),
        ] {
            let refused = head(Method::GET, target, hosts);
            let refused = Target::parse(&refused, EscapedSlashes::Refuse, false);
            assert!(refused.is_err(), "{target} {hosts:?}: {refused:?}");
        }
    }
}
