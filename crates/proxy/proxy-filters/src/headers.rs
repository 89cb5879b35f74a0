//! Headers whose value is a comma-separated list (RFC 9110, 5.6.1).

use http::header::VARY;
use http::{HeaderName, HeaderValue};
use http_head::{HeaderList, Token};

/// The non-empty items of all lines of a header, without surrounding white space. A comma in a
/// quoted string also ends an item.
pub fn list_items<'a>(
    headers: &'a HeaderList,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name);
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|item| !item.is_empty())
}

/// Adds the header `name` to `Vary`, unless that covers it. The result is one line, because some
/// caches read only the first.
pub(crate) fn add_vary(headers: &mut HeaderList, name: HeaderValue) {
    let mut merged = Vec::new();
    for item in list_items(headers, &VARY) {
        if item == b"*" || item.eq_ignore_ascii_case(name.as_bytes()) {
            return;
        }
        merged.extend_from_slice(item);
        merged.extend_from_slice(b", ");
    }
    if merged.is_empty() {
        headers.insert(Token::Vary, name);
    } else {
        merged.extend_from_slice(name.as_bytes());
        let merged = HeaderValue::try_from(merged).expect("made of header values");
        headers.insert(Token::Vary, merged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vary_is_merged_without_duplicates() {
        for (before, after) in [
            (&[][..], "Origin"),
            (&[""], "Origin"),
            (&["Cookie"], "Cookie, Origin"),
            (&["Cookie,", "Accept"], "Cookie, Accept, Origin"),
            (&["X-Origin"], "X-Origin, Origin"),
            (&["Cookie, origin"], "Cookie, origin"),
            (&["*"], "*"),
        ] {
            let mut headers = HeaderList::new();
            for line in before {
                headers.append(Token::Vary, HeaderValue::from_static(line));
            }
            add_vary(&mut headers, HeaderValue::from_static("Origin"));
            assert_eq!(headers.get_all(Token::Vary).collect::<Vec<_>>(), [after]);
        }
    }
}
