//! Converts an HTTP/2 request head to the version-independent form.
//!
//! Adds the checks of RFC 9113, 8 that `h2` leaves out. `h2` itself checks pseudo-headers,
//! connection-specific fields and `content-length`.

use bytes::Bytes;
use h2::ext::Protocol;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Version, header};

use super::fields::{INVALID_NAME, has_invalid_name};
use crate::protocol::lookalikes::{is_proxy_controlled, remove_lookalikes};
use crate::protocol::message::{FIELDS_MAX, Framing, HeadError, RequestHead, check_target};

/// Returns the head, and either the framing of its body or why the head is invalid.
pub(crate) fn request_head(
    parts: Parts,
    end_stream: bool,
    bytes_max: usize,
) -> (RequestHead, Result<Framing, HeadError>) {
    let authority = parts.uri.authority().map(|authority| authority.as_str());
    let target = parts.uri.path_and_query().map_or("", |path| path.as_str());
    // The data of a CONNECT stream belongs to the tunnel, not to a body.
    let is_empty = end_stream || parts.method == Method::CONNECT;
    let protocol = parts.extensions.get::<Protocol>();
    let mut head = RequestHead {
        method: match protocol {
            Some(_) => Method::GET,
            None => parts.method,
        },
        target: Bytes::copy_from_slice(target.as_bytes()),
        version: Version::HTTP_2,
        headers: parts.headers,
        ..RequestHead::default()
    };
    let checked = check_target(target)
        .and_then(|()| set_host(&mut head.headers, authority))
        .and_then(|()| check_size(&head, bytes_max))
        .and_then(|()| check_names(&head.headers))
        .and_then(|()| check_values(&head.headers))
        .and_then(|()| protocol.map_or(Ok(()), |name| add_upgrade_headers(name, &mut head.headers)))
        .and_then(|()| framing(&head.headers, is_empty));
    if checked.is_ok() {
        join_cookies(&mut head.headers);
        remove_lookalikes(&mut head.headers, is_proxy_controlled);
    }
    (head, checked)
}

/// Applies the same byte and field limits as for HTTP/1.
fn check_size(head: &RequestHead, bytes_max: usize) -> Result<(), HeadError> {
    let fields = head.headers.iter();
    let bytes = fields.map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
    let bytes = bytes.sum::<usize>() + head.target.len();
    if bytes > bytes_max || has_many_fields(&head.headers) {
        return Err(HeadError::TooLarge);
    }
    Ok(())
}

/// Browsers send each cookie as a separate field. They are joined later, so they count as one field
/// and are limited only by their size.
fn has_many_fields(headers: &HeaderMap) -> bool {
    let cookies = || headers.get_all(header::COOKIE).iter().count();
    headers.len() > FIELDS_MAX && headers.len() - cookies().saturating_sub(1) > FIELDS_MAX
}

fn check_names(headers: &HeaderMap) -> Result<(), HeadError> {
    match has_invalid_name(headers) {
        true => Err(HeadError::Malformed(INVALID_NAME)),
        false => Ok(()),
    }
}

/// Rejects values with surrounding white space (RFC 9113, 8.2.1).
fn check_values(headers: &HeaderMap) -> Result<(), HeadError> {
    let is_padded = |value: &HeaderValue| value.as_bytes().trim_ascii().len() < value.len();
    if headers.values().any(is_padded) {
        return Err(HeadError::Malformed(
            "a header value starts or ends with white space",
        ));
    }
    Ok(())
}

/// Copies `:authority` to `Host`. If both are present, they must agree (RFC 9113, 8.3.1).
fn set_host(headers: &mut HeaderMap, authority: Option<&str>) -> Result<(), HeadError> {
    let Some(authority) = authority else {
        return Ok(());
    };
    let mut named = headers.get_all(header::HOST).iter();
    if named.any(|host| !host.as_bytes().eq_ignore_ascii_case(authority.as_bytes())) {
        return Err(HeadError::Malformed(
            "the host header differs from :authority",
        ));
    }
    let authority = HeaderValue::from_str(authority);
    let authority = authority.map_err(|_| HeadError::Malformed("the host is malformed"))?;
    // This fails only if the map is full.
    let named = headers.try_insert(header::HOST, authority);
    named.map(|_| ()).map_err(|_| HeadError::TooLarge)
}

/// Expresses an extended CONNECT as an HTTP/1.1 upgrade, whose method is GET (RFC 8441, 5).
fn add_upgrade_headers(protocol: &Protocol, headers: &mut HeaderMap) -> Result<(), HeadError> {
    let name = HeaderValue::from_str(protocol.as_str());
    let name = name.map_err(|_| HeadError::Malformed("the protocol is malformed"))?;
    headers.insert(header::UPGRADE, name);
    let upgrade = HeaderValue::from_static("upgrade");
    headers.insert(header::CONNECTION, upgrade);
    Ok(())
}

fn framing(headers: &HeaderMap, is_empty: bool) -> Result<Framing, HeadError> {
    if is_empty {
        return Ok(Framing::Empty);
    }
    let Some(length) = headers.get(header::CONTENT_LENGTH) else {
        return Ok(Framing::Chunked);
    };
    let length = length.to_str().ok().and_then(|length| length.parse().ok());
    match length {
        Some(0) => Ok(Framing::Empty),
        Some(length) => Ok(Framing::Length(length)),
        None => Err(HeadError::Malformed("content-length is malformed")),
    }
}

/// Joins multiple `Cookie` fields into one (RFC 9113, 8.2.3). Empty ones are skipped, because a
/// final one would leave a trailing space.
fn join_cookies(headers: &mut HeaderMap) {
    let received = headers.get_all(header::COOKIE);
    if received.iter().nth(1).is_none() {
        return;
    }
    let pieces = received.iter().map(HeaderValue::as_bytes);
    let pieces: Vec<&[u8]> = pieces.filter(|piece| !piece.is_empty()).collect();
    let joined = pieces.join(&b"; "[..]);
    if let Ok(joined) = HeaderValue::from_maybe_shared(Bytes::from(joined)) {
        headers.insert(header::COOKIE, joined);
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn head(
        fields: &[(&str, &str)],
        end_stream: bool,
    ) -> (RequestHead, Result<Framing, HeadError>) {
        let mut request = Request::builder().uri("http://a:8/p?q");
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        request_head(request.body(()).unwrap().into_parts().0, end_stream, 1000)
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
        assert_eq!(head.headers[header::HOST], "a:8");
        let cookies: Vec<_> = head.headers.get_all(header::COOKIE).iter().collect();
        assert_eq!(cookies, ["a=1; b=2"]);
    }

    #[test]
    fn cookies_count_as_one_field_but_with_all_their_bytes() {
        let with = |cookies: usize, others: usize| {
            let others = [("a", "")].repeat(others);
            let fields = [[("cookie", "a=1")].repeat(cookies), others].concat();
            let mut request = Request::builder().uri("http://a/");
            for (name, value) in fields {
                request = request.header(name, value);
            }
            let parts = request.body(()).unwrap().into_parts().0;
            request_head(parts, true, 4000)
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
        let of = |fields: &[_], whole| head(fields, whole).1.unwrap();
        assert_eq!(of(&[], false), Framing::Chunked);
        assert_eq!(of(&[("content-length", "7")], false), Framing::Length(7));
        assert_eq!(of(&[("content-length", "0")], false), Framing::Empty);
    }

    #[test]
    fn rejects_ambiguous_and_oversized_heads() {
        let malformed = |fields| matches!(head(fields, true).1, Err(HeadError::Malformed(_)));
        assert!(malformed(&[("host", "b")]));
        assert!(malformed(&[("host", "a:8"), ("host", "b")]));
        let mut full = Request::new(());
        *full.uri_mut() = "http://a/".parse().unwrap();
        let names = (0..).map(|at| http::HeaderName::try_from(format!("a{at}")).unwrap());
        let mut names = names.map_while(|name| {
            let added = full
                .headers_mut()
                .try_insert(name, HeaderValue::from_static(""));
            added.ok()
        });
        assert!(names.by_ref().count() > FIELDS_MAX);
        let (_, checked) = request_head(full.into_parts().0, true, usize::MAX);
        assert_eq!(checked, Err(HeadError::TooLarge));
        let long = "v".repeat(1000);
        assert_eq!(head(&[("a", &long)], true).1, Err(HeadError::TooLarge));
    }
}
