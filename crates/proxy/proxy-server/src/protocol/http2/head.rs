//! Converts an HTTP/2 request head to the version-independent form.
//!
//! `http2-proto` has checked the pseudo-headers, connection-specific fields and `content-length`.
//! This adds the limits and the rules for `Host` that apply in every HTTP version.

use std::net::SocketAddr;

use http::{HeaderValue, Method, Version};
use http_head::{HeaderList, Token, Value, any_byte};
use http2_proto::{Flaw, Request};
use percent_encoding::percent_decode;
use proxy_config::compiled::HeadSize;

use crate::protocol::lookalikes::{is_proxy_controlled, remove_lookalikes};
use crate::protocol::message::{Framing, HeadError, Origin, RequestHead, check_target};

/// Returns the head, and either the framing of its body or why the head is invalid.
#[inline(always)]
pub(crate) fn request_head(
    request: Request,
    end_stream: bool,
    max: HeadSize,
) -> (RequestHead, Result<Framing, HeadError>) {
    // The data of a CONNECT stream belongs to the tunnel, not to a body.
    let is_empty = end_stream || request.method == Method::CONNECT;
    let mut head = RequestHead {
        method: match request.protocol {
            Some(_) => Method::GET,
            None => request.method,
        },
        target: request.path,
        version: Version::HTTP_2,
        headers: request.headers,
        raw: Vec::new(),
        origin: Origin::default(),
    };
    let checked = check_target(head.target())
        .and_then(|()| merge_hosts(&mut head.headers, request.has_authority))
        .and_then(|()| check_size(&head, max))
        .and_then(|()| request.flaw.map_or(Ok(()), |flaw| Err(flaw.into())));
    if let Err(error) = checked {
        if head.target.len() > max.bytes {
            // Keep it out of the access log.
            head.target.clear();
        }
        return (head, Err(error));
    }
    if let Some(protocol) = request.protocol {
        add_upgrade_headers(*protocol, &mut head.headers);
    }
    join_cookies(&mut head.headers);
    remove_lookalikes(&mut head.headers, is_proxy_controlled);
    let framing = match request.content_length {
        _ if is_empty => Framing::Empty,
        Some(0) => Framing::Empty,
        Some(length) => Framing::Length(length),
        None => Framing::Chunked,
    };
    (head, Ok(framing))
}

impl From<Flaw> for HeadError {
    fn from(flaw: Flaw) -> Self {
        match flaw {
            Flaw::TooLarge => Self::TooLarge,
            Flaw::PaddedValue => Self::Malformed("a header value starts or ends with white space"),
        }
    }
}

/// Applies the same byte and field limits as for HTTP/1.
#[inline(always)]
fn check_size(head: &RequestHead, max: HeadSize) -> Result<(), HeadError> {
    // Browsers send each cookie as a separate field. They are joined later, so they count as one
    // field and are limited only by their size.
    let fields = max.fields
        + head
            .headers
            .get_all(Token::Cookie)
            .count()
            .saturating_sub(1);
    match max.bytes.checked_sub(head.target.len()) {
        Some(bytes) if !head.headers.exceeds(fields, bytes, ": \r\n".len()) => Ok(()),
        _ => Err(HeadError::TooLarge),
    }
}

/// Leaves `:authority` as the only `Host`. If both are present, they must agree (RFC 9113, 8.3.1).
#[inline(always)]
fn merge_hosts(headers: &mut HeaderList, has_authority: bool) -> Result<(), HeadError> {
    let mut hosts = headers.get_all(Token::Host);
    let Some(authority) = hosts.next().filter(|_| has_authority) else {
        return Ok(());
    };
    let may_be_list = any_byte(authority.as_bytes(), |byte| (byte == b',') | (byte == b'%'));
    let mut replacement = may_be_list.then(|| first_address(authority)).flatten();
    for host in hosts {
        if !host.as_bytes().eq_ignore_ascii_case(authority.as_bytes()) {
            return Err(HeadError::Malformed(
                "the host header differs from :authority",
            ));
        }
        replacement.get_or_insert_with(|| authority.to_http());
    }
    if let Some(host) = replacement {
        headers.insert(Token::Host, host);
    }
    Ok(())
}

/// A gRPC client with a target such as `ipv4:10.0.0.1:80,10.0.0.2:80` sends the whole list as its
/// authority, in some versions percent-encoded. The first address stands for it.
#[cold]
fn first_address(authority: Value<'_>) -> Option<HeaderValue> {
    let list = percent_decode(authority.as_bytes()).decode_utf8().ok()?;
    let (first, _) = list.split_once(',')?;
    let is_list = list.split(',').all(|it| it.parse::<SocketAddr>().is_ok());
    HeaderValue::from_str(first).ok().filter(|_| is_list)
}

/// Expresses an extended CONNECT as an HTTP/1.1 upgrade, whose method is GET (RFC 8441, 5).
fn add_upgrade_headers(protocol: HeaderValue, headers: &mut HeaderList) {
    headers.insert(Token::Upgrade, protocol);
    let upgrade = HeaderValue::from_static("upgrade");
    headers.insert(Token::Connection, upgrade);
}

/// Joins multiple `Cookie` fields into one (RFC 9113, 8.2.3). Empty ones are skipped, because a
/// final one would leave a trailing space.
fn join_cookies(headers: &mut HeaderList) {
    let received = headers.get_all(Token::Cookie);
    if received.clone().nth(1).is_none() {
        return;
    }
    let pieces = received.map(Value::as_bytes);
    let pieces: Vec<&[u8]> = pieces.filter(|piece| !piece.is_empty()).collect();
    let joined = pieces.join(&b"; "[..]);
    if let Some(joined) = Value::new(&joined) {
        headers.insert(Token::Cookie, joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::message::FIELDS_MAX;

    fn size(bytes: usize) -> HeadSize {
        HeadSize {
            bytes,
            fields: FIELDS_MAX,
        }
    }

    fn request(fields: &[(&'static str, &str)]) -> Request {
        let mut request = Request {
            has_authority: true,
            headers: HeaderList::from_iter([(Token::Host, "a:8")]),
            path: "/p?q".into(),
            ..Request::default()
        };
        for (name, value) in fields {
            request
                .headers
                .append(*name, value.parse::<HeaderValue>().unwrap());
        }
        request
    }

    fn head(
        fields: &[(&'static str, &str)],
        end_stream: bool,
    ) -> (RequestHead, Result<Framing, HeadError>) {
        request_head(request(fields), end_stream, size(1000))
    }

    #[test]
    fn sets_the_host_and_joins_cookies() {
        let (head, framing) = head(
            &[
                ("cookie", ""),
                ("cookie", "a=1"),
                ("cookie", "b=2"),
                ("cookie", ""),
                ("host", "A:8"),
            ],
            true,
        );
        assert_eq!(framing, Ok(Framing::Empty));
        assert_eq!(head.target(), "/p?q");
        assert_eq!(&head.headers[Token::Host], "a:8");
        let cookies: Vec<_> = head.headers.get_all(Token::Cookie).collect();
        assert_eq!(cookies, ["a=1; b=2"]);
    }

    #[test]
    fn cookies_count_as_one_field_but_with_all_their_bytes() {
        let with = |cookies: usize, others: usize| {
            let others = [("a", "")].repeat(others);
            let fields = [[("cookie", "a=1")].repeat(cookies), others].concat();
            request_head(request(&fields), true, size(4000))
        };
        // The host counts as a field.
        let (head, framing) = with(200, FIELDS_MAX - 2);
        assert_eq!(framing, Ok(Framing::Empty));
        assert_eq!(head.headers.len(), FIELDS_MAX);
        assert_eq!(with(200, FIELDS_MAX - 1).1, Err(HeadError::TooLarge));
        assert_eq!(with(0, FIELDS_MAX).1, Err(HeadError::TooLarge));
        assert_eq!(with(400, 0).1, Err(HeadError::TooLarge));
    }

    #[test]
    fn framing_follows_content_length() {
        let of = |content_length| {
            let request = Request {
                content_length,
                ..request(&[])
            };
            request_head(request, false, size(1000)).1.unwrap()
        };
        assert_eq!(of(None), Framing::Chunked);
        assert_eq!(of(Some(7)), Framing::Length(7));
        assert_eq!(of(Some(0)), Framing::Empty);
    }

    #[test]
    fn only_a_list_of_addresses_is_reduced_to_its_first() {
        let first = |authority: &str| first_address(Value::new(authority.as_bytes()).unwrap());
        assert_eq!(first("10.0.0.1:1,10.0.0.2:2").unwrap(), "10.0.0.1:1");
        assert_eq!(first("%5B::1%5D:1%2C%5B::1%5D:2").unwrap(), "[::1]:1");
        for other in ["a:1,b:2", "10.0.0.1:1,b:2", "10.0.0.1:1,", "10.0.0.1%3A1"] {
            assert_eq!(first(other), None, "{other}");
        }
    }

    #[test]
    fn rejects_ambiguous_and_oversized_heads() {
        let malformed = |fields| matches!(head(fields, true).1, Err(HeadError::Malformed(_)));
        assert!(malformed(&[("host", "b")]));
        assert!(malformed(&[("host", "a:8"), ("host", "b")]));
        let mut full = request(&[]);
        let names = (0..).map(|at| http::HeaderName::try_from(format!("a{at}")).unwrap());
        names
            .take(1 << 15)
            .for_each(|name| full.headers.append(name, ""));
        assert!(full.headers.len() > FIELDS_MAX);
        let (_, checked) = request_head(full, true, size(usize::MAX));
        assert_eq!(checked, Err(HeadError::TooLarge));
        let long = "v".repeat(1000);
        assert_eq!(head(&[("a", &long)], true).1, Err(HeadError::TooLarge));
    }
}
