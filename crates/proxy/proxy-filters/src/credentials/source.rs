//! Reads and removes credentials in headers, query parameters and cookies.

use std::borrow::Cow;

use http::HeaderValue;
use http_head::{HeaderList, Token};
use proxy_config::filter::credentials::Source;
use proxy_config::is_lookalike_of;

use crate::api::request::{InvalidEdit, Request, RequestEdit};

/// A source occurs more than once, with different values.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflict;

type Found<'r> = Result<Option<Cow<'r, [u8]>>, Conflict>;

/// The credentials in `source`. An empty value counts as none.
pub(super) fn find<'r>(source: &Source, request: &'r dyn Request) -> Found<'r> {
    match source {
        Source::Header { name, prefix } => {
            let headers = request.headers().iter();
            let values =
                headers.filter(|(other, _)| is_lookalike_of(other.as_str(), name.as_str()));
            only_value(values.map(|(_, value)| {
                strip_prefix(value.as_bytes(), prefix)
                    .unwrap_or_default()
                    .into()
            }))
        }
        Source::Query(name) => {
            let values = parameters(request.query()).filter_map(|it| parameter_value(it, name));
            only_value(values.map(|value| match value {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            }))
        }
        Source::Cookie(name) => {
            let values = cookies(request.headers()).filter_map(|it| cookie_value(it, name));
            only_value(values.map(Cow::Borrowed))
        }
    }
}

/// Removes every occurrence of `source`, and leaves the rest of the query or cookies as it is.
pub(super) fn remove(source: &Source, request: &mut dyn Request) -> Result<(), InvalidEdit> {
    match source {
        Source::Header { name, .. } => request.remove_header(name),
        Source::Query(name) => {
            let query = without_parameter(request.query(), name);
            let target = format!("{}{query}", request.forwarded_path());
            request.edit(RequestEdit::PathAndQuery(&target))?;
        }
        Source::Cookie(name) => {
            let others = cookies(request.headers()).filter(|it| cookie_value(it, name).is_none());
            let others = others.collect::<Vec<_>>().join(&b"; "[..]);
            let others = HeaderValue::from_bytes(&others).map_err(|_| InvalidEdit)?;
            match others.is_empty() {
                true => drop(request.headers_mut().remove(Token::Cookie)),
                false => request.headers_mut().insert(Token::Cookie, others),
            };
        }
    }
    Ok(())
}

/// Keeps credentials in the query out of access logs and traces.
pub(super) fn redact(source: &Source, request: &dyn Request) {
    let Source::Query(name) = source else { return };
    let mut log = request.log();
    let query = log
        .redacted_query
        .as_deref()
        .unwrap_or_else(|| request.query());
    if parameters(query).any(|parameter| parameter_value(parameter, name).is_some()) {
        log.redacted_query = Some(without_parameter(query, name).into());
    }
}

fn only_value<'r>(mut values: impl Iterator<Item = Cow<'r, [u8]>>) -> Found<'r> {
    let first = values.next().unwrap_or_default();
    match values.all(|value| value == first) {
        true => Ok(Some(first).filter(|value| !value.is_empty())),
        false => Err(Conflict),
    }
}

/// A space at the end of `prefix` matches any whitespace, as it does for many upstreams.
fn strip_prefix<'v>(value: &'v [u8], prefix: &str) -> Option<&'v [u8]> {
    let word = prefix.as_bytes().trim_ascii_end();
    let (start, rest) = value.split_at_checked(word.len())?;
    let is_separated = word.len() == prefix.len() || rest.first()?.is_ascii_whitespace();
    (is_separated && start.eq_ignore_ascii_case(word)).then(|| rest.trim_ascii())
}

fn parameters(query: &str) -> impl Iterator<Item = &str> {
    query.strip_prefix('?').unwrap_or(query).split('&')
}

/// The decoded value of `parameter`, if its decoded name is `name`.
fn parameter_value<'q>(parameter: &'q str, name: &str) -> Option<Cow<'q, str>> {
    let (own, value) = form_urlencoded::parse(parameter.as_bytes()).next()?;
    (own == name).then_some(value)
}

/// The query with its `?`, or nothing if no parameter remains.
fn without_parameter(query: &str, name: &str) -> String {
    let others = parameters(query).filter(|parameter| parameter_value(parameter, name).is_none());
    match others.collect::<Vec<_>>().as_slice() {
        [] => String::new(),
        others => format!("?{}", others.join("&")),
    }
}

pub(crate) fn cookies(headers: &HeaderList) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(Token::Cookie);
    let cookies = lines.flat_map(|line| split_cookies(line.as_bytes()));
    cookies
        .map(<[u8]>::trim_ascii)
        .filter(|cookie| !cookie.is_empty())
}

/// The cookies of a session can have 20 kB, which are too many to compare byte by byte.
fn split_cookies(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (ends, mut start) = (memchr::memchr_iter(b';', line).chain([line.len()]), 0);
    ends.map(move |end| &line[std::mem::replace(&mut start, end + 1)..end])
}

/// The value of `cookie` without any quotes, if its name is `name`.
pub(crate) fn cookie_value<'c>(cookie: &'c [u8], name: &str) -> Option<&'c [u8]> {
    let rest = cookie.strip_prefix(name.as_bytes())?.trim_ascii_start();
    Some(match rest.strip_prefix(b"=")?.trim_ascii_start() {
        [b'"', quoted @ .., b'"'] => quoted,
        value => value,
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use http::Method;

    use super::*;
    use crate::testing::TestRequest;

    fn found(source: &Source, target: &str, headers: &[(&str, &str)]) -> Result<String, Conflict> {
        let request = TestRequest::new(Method::GET, target, headers);
        let value = find(source, &request)?.unwrap_or_default();
        Ok(String::from_utf8(value.into_owned()).unwrap())
    }

    #[test]
    fn a_scheme_matches_in_any_case_and_before_any_whitespace() {
        for (value, token) in [
            ("Bearer a", "a"),
            ("bEARER   a", "a"),
            ("Bearer\ta", "a"),
            ("Bearer", ""),
            ("Bearers a", ""),
            ("Basic a", ""),
        ] {
            let found = found(&Source::bearer(), "/", &[("authorization", value)]);
            assert_eq!(found.unwrap(), token, "{value}");
        }
    }

    #[test]
    fn different_values_of_one_source_conflict() {
        let bearer = |first, second| {
            found(
                &Source::bearer(),
                "/",
                &[("authorization", first), ("authorization", second)],
            )
        };
        assert_eq!(bearer("Bearer a", "Bearer a").unwrap(), "a");
        assert_eq!(bearer("Bearer a", "Bearer b"), Err(Conflict));
        assert_eq!(bearer("Basic b", "Bearer a"), Err(Conflict));
        assert_eq!(bearer("Bearer a", "Basic b"), Err(Conflict));

        let header = Source::Header {
            name: HeaderName::from_static("x-key"),
            prefix: "".into(),
        };
        assert_eq!(
            found(&header, "/", &[("x-key", "a"), ("x_key", "b")]),
            Err(Conflict)
        );
        assert_eq!(
            found(&Source::Query("k".into()), "/?k=a&%6b=b", &[]),
            Err(Conflict)
        );
        let cookies = [("cookie", "k=a"), ("cookie", "x=1; k = b")];
        assert_eq!(
            found(&Source::Cookie("k".into()), "/", &cookies),
            Err(Conflict)
        );
    }

    #[test]
    fn a_parameter_is_decoded_and_removed_alone() {
        let source = Source::Query("key".into());
        assert_eq!(found(&source, "/?keys=x&key=a%2Fb", &[]).unwrap(), "a/b");
        for (target, rest) in [
            ("/p?key=a", ""),
            ("/p?x=%20+&key=a&&y&k%65y=a", "?x=%20+&&y"),
        ] {
            let mut request = TestRequest::new(Method::GET, target, &[]);
            redact(&source, &request);
            assert_eq!(request.log().redacted_query.as_deref(), Some(rest));
            remove(&source, &mut request).unwrap();
            assert_eq!((&*request.path, &*request.query), ("/p", rest));
        }
    }

    proptest::proptest! {
        #[test]
        fn cookies_are_split_at_every_semicolon(line in "(;|a| |=|x{70}){0,12}") {
            let expected = line.split(';').map(str::as_bytes);
            proptest::prop_assert!(split_cookies(line.as_bytes()).eq(expected));
        }
    }

    #[test]
    fn a_cookie_is_unquoted_and_removed_alone() {
        let source = Source::Cookie("id".into());
        let cookies = [("cookie", "ids=1; id=\"a\""), ("cookie", "ID=2")];
        assert_eq!(found(&source, "/", &cookies).unwrap(), "a");
        let mut request = TestRequest::new(Method::GET, "/", &cookies);
        remove(&source, &mut request).unwrap();
        assert_eq!(
            request.headers.get_all(Token::Cookie).collect::<Vec<_>>(),
            ["ids=1; ID=2"]
        );

        let mut request = TestRequest::new(Method::GET, "/", &[("cookie", "id=a")]);
        remove(&source, &mut request).unwrap();
        assert!(request.headers.is_empty());
    }
}
