//! Entity tags of compressed responses, and the conditional requests that send them back.
//!
//! A strong tag promises identical bytes (RFC 9110, 8.8.1), so `"v1"` becomes `W/"v1-skein"`. The
//! suffix distinguishes it from an upstream's own weak tag, which must reach the upstream unchanged.

use http::header::{IF_MATCH, IF_NONE_MATCH, IF_RANGE};
use http::{HeaderName, HeaderValue};
use http_head::{HeaderList, Token, ValidValue, Value};

use crate::api::request::Request;

const WEAK: &[u8] = b"W/";
const SUFFIX: &[u8] = b"-skein";

/// Gives a compressed response its tag.
pub(super) fn mark(response: &mut HeaderList) {
    choose(response, true, &[]);
}

/// Sets the tag of a response without content. A cache finds the response that a 304 refers to by
/// its tag (RFC 9111, 4.3.4), so a form that the client has `validated` takes precedence.
pub(super) fn choose(response: &mut HeaderList, is_compressed: bool, validated: &[HeaderValue]) {
    let Some(etag) = response
        .get(Token::Etag)
        .filter(|it| !it.as_bytes().starts_with(WEAK))
    else {
        return;
    };
    let strong = etag.as_bytes();
    let (text, quote) = split_quote(strong);
    let (marked, weak) = (
        [WEAK, text, SUFFIX, quote].concat(),
        [WEAK, strong].concat(),
    );
    let forms: [&[u8]; 3] = match is_compressed {
        true => [&marked, &weak, strong],
        false => [strong, &marked, &weak],
    };
    let is_validated = |form: &&[u8]| {
        validated
            .iter()
            .flat_map(|it| tags(it.as_value()))
            .any(|tag| tag == *form)
    };
    let form = forms.into_iter().find(is_validated).unwrap_or(forms[0]);
    let form = HeaderValue::from_bytes(form).expect("made of a header value");
    response.insert(Token::Etag, form);
}

/// Whether the client signs its preconditions, as S3 clients do (AWS Signature Version 4). Restoring
/// a tag would invalidate the signature, so such a client must get the upstream's own.
pub(super) fn signs_preconditions(request: &dyn Request) -> bool {
    let authorization = request.headers().get(Token::Authorization);
    let mut parameters = request.query().split(['?', '&']);
    authorization.is_some_and(|value| value.as_bytes().starts_with(b"AWS4-"))
        || parameters.any(|it| it.starts_with("X-Amz-SignedHeaders=") && it.contains("if-"))
}

/// Puts the upstream's tags back into the preconditions. A client that holds compressed bytes never
/// gets a range, whose offsets would refer to the uncompressed ones.
pub(super) fn restore_preconditions(request: &mut dyn Request) {
    if signs_preconditions(request) {
        return;
    }
    if has_marked(request.headers(), &IF_RANGE) {
        // Some upstreams ignore `If-Range`.
        request.headers_mut().remove(IF_RANGE);
        request.headers_mut().remove(Token::Range);
    }
    restore(request, IF_NONE_MATCH);
    if !request.headers().contains_key(Token::Range) {
        restore(request, IF_MATCH);
    }
}

fn restore(request: &mut dyn Request, name: HeaderName) {
    if !has_marked(request.headers(), &name) {
        return;
    }
    let sent = request.headers().get_all(&name).flat_map(tags);
    let mut restored: Vec<_> = sent
        .map(|tag| unmark(tag).unwrap_or_else(|| tag.to_vec()))
        .collect();
    // A cache may send both forms of a tag, and some upstreams cannot read a list.
    restored.dedup();
    let list = HeaderValue::try_from(restored.join(&b", "[..])).expect("made of header values");
    request.headers_mut().insert(name, list);
}

fn has_marked(request: &HeaderList, name: &HeaderName) -> bool {
    request
        .get_all(name)
        .flat_map(tags)
        .any(|tag| unmark(tag).is_some())
}

/// The upstream's tag, if this one is marked. Some clients drop the `W/` for `If-Match`.
fn unmark(tag: &[u8]) -> Option<Vec<u8>> {
    let (text, quote) = split_quote(tag.strip_prefix(WEAK).unwrap_or(tag));
    Some([text.strip_suffix(SUFFIX)?, quote].concat())
}

/// Splits off the closing quote. Some upstreams omit the quotes.
fn split_quote(tag: &[u8]) -> (&[u8], &[u8]) {
    tag.split_at(tag.len() - usize::from(tag.ends_with(b"\"")))
}

/// The tags in a list. A tag may contain commas.
fn tags(list: Value<'_>) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let items = list.as_bytes().split(move |byte| {
        is_quoted ^= *byte == b'"';
        *byte == b',' && !is_quoted
    });
    items.map(<[u8]>::trim_ascii).filter(|tag| !tag.is_empty())
}

#[cfg(test)]
mod tests {
    use http::Method;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::TestRequest;

    const MARKED: &str = r#"W/"v1-skein""#;

    fn forwarded(headers: &[(&str, &str)]) -> HeaderList {
        let mut request = TestRequest::new(Method::GET, "/", headers);
        restore_preconditions(&mut request);
        request.headers
    }

    #[test]
    fn only_marked_tags_are_restored() {
        for (sent, expected) in [
            (r#"W/"a,b",W/"v1-skein""#, r#"W/"a,b", "v1""#),
            (r#""v1", W/"v1-skein""#, r#""v1""#),
            (r#""v1-skein""#, r#""v1""#),
            ("*", "*"),
        ] {
            assert_eq!(&forwarded(&[("if-match", sent)])[IF_MATCH], expected);
        }
    }

    #[test]
    fn the_tag_of_a_compressed_response_never_selects_a_range() {
        let range = ("range", "bytes=100-");
        assert!(forwarded(&[range, ("if-range", MARKED)]).is_empty());
        assert_eq!(&forwarded(&[range, ("if-match", MARKED)])[IF_MATCH], MARKED);
        assert_eq!(forwarded(&[range, ("if-range", "\"v1\"")]).len(), 2);
    }

    #[test]
    fn signed_preconditions_are_kept() {
        for (target, authorization, is_kept) in [
            ("/", "AWS4-HMAC-SHA256 Credential=a", true),
            ("/?X-Amz-SignedHeaders=host%3Bif-match", "", true),
            ("/?X-Amz-SignedHeaders=host", "Bearer a", false),
        ] {
            let headers = [("authorization", authorization), ("if-match", MARKED)];
            let mut request = TestRequest::new(Method::GET, target, &headers);
            restore_preconditions(&mut request);
            assert_eq!(&request.headers[IF_MATCH] == MARKED, is_kept, "{target}");
        }
    }

    proptest! {
        #[test]
        fn the_upstream_gets_its_own_tag_back(tag in r#"(W/)?("[a, W/-]{0,6}"|[a-f]{1,4})"#) {
            let mut response: HeaderList = [(Token::Etag, tag.parse::<HeaderValue>().unwrap())].into_iter().collect();
            mark(&mut response);
            let sent = &response[Token::Etag];
            prop_assert!(sent.starts_with("W/"));
            for name in ["if-match", "if-none-match"] {
                prop_assert_eq!(&&forwarded(&[(name, sent)])[name], &tag);
            }
        }
    }
}
