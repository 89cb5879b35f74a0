//! The fuzz target: the parser agrees with `httparse`, and a list with `http::HeaderMap` after any edits.

use http::{HeaderMap, HeaderName, HeaderValue, Version};

use crate::{HeaderList, LineEnds, ParseError, Value, request_line, status_line};

type FuzzFn = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, FuzzFn)] = &[("header_list", check)];

/// The input is a header section, and then one byte for each edit.
fn check(input: &[u8]) {
    assert_eq!(
        Value::new(input).is_some(),
        HeaderValue::from_bytes(input).is_ok()
    );
    check_first_lines(input);
    let (mut list, mut fields) = (HeaderList::new(), [httparse::EMPTY_HEADER; 32]);
    let strict = list.parse(input, LineEnds::Strict, fields.len()).ok();
    let parsed = list.parse(input, LineEnds::Lenient, fields.len()).ok();
    assert_eq!(
        strict,
        parsed.filter(|length| !has_bare_line_feed(&input[..*length]))
    );
    let Ok(httparse::Status::Complete((length, fields))) =
        httparse::parse_headers(input, &mut fields)
    else {
        return assert!(parsed.is_none() && list.is_empty());
    };
    let owned = |field: &httparse::Header<'_>| {
        Some((field.name.parse().ok()?, field.value.try_into().ok()?))
    };
    let received: Option<Vec<(HeaderName, HeaderValue)>> = fields.iter().map(owned).collect();
    assert_eq!(parsed, received.is_some().then_some(length));
    let Some(received) = received.filter(|it| !it.is_empty()) else {
        return;
    };
    let mut map = HeaderMap::from_iter(received.clone());
    compare(&list, &map, fields);
    for edit in input[length..].iter().take(16) {
        let (name, value) = &received[usize::from(edit >> 2) % received.len()];
        match edit % 4 {
            0 => assert_eq!(list.remove(name), map.remove(name).is_some()),
            1 => {
                list.insert(name, value);
                map.insert(name, value.clone());
            }
            2 => {
                list.append(name, value);
                map.append(name, value.clone());
            }
            _ => {
                list.retain(|field| field.value() != value);
                let kept = map.iter().filter(|(_, other)| *other != value);
                map = kept
                    .map(|(name, value)| (name.clone(), value.clone()))
                    .collect();
            }
        }
        compare(&list, &map, fields);
    }
    assert!(
        list.received()
            .map(|it| (it.name().to_http(), it.value().to_http()))
            .eq(received)
    );
}

fn has_bare_line_feed(text: &[u8]) -> bool {
    text.split_inclusive(|byte| *byte == b'\n')
        .any(|line| !line.ends_with(b"\r\n"))
}

fn check_first_lines(input: &[u8]) {
    let line = input
        .split_inclusive(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    // Callers skip empty lines.
    if matches!(line, [b'\r' | b'\n', ..]) || !line.ends_with(b"\n") {
        return;
    }
    let (head, minor) = ([line, b"\r\n"].concat(), |version| {
        Some(u8::from(version == Version::HTTP_11))
    });
    let (mut other, rest) = (httparse::Request::new(&mut []), &mut &head[..]);
    match (request_line(rest), other.parse(&head)) {
        (Ok((method, target, version)), parsed) => {
            assert_eq!(
                (parsed, rest.len()),
                (Ok(httparse::Status::Complete(head.len())), 2)
            );
            assert_eq!(
                (Some(method.as_str()), Some(target), minor(version)),
                (other.method, other.path, other.version)
            );
        }
        (Err(own), Err(error)) => assert_eq!(
            own == ParseError::Version,
            error == httparse::Error::Version
        ),
        (Err(_), Ok(status)) => assert!(status.is_partial() || has_bare_line_feed(line)),
    }
    let (mut other, rest) = (httparse::Response::new(&mut []), &mut &head[..]);
    let mut config = httparse::ParserConfig::default();
    let parsed = config
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .parse_response(&mut other, &head);
    let own = status_line(rest);
    assert_eq!(
        own.is_ok(),
        parsed.is_ok_and(|it| it.is_complete()) && other.code >= Some(100)
    );
    if let Ok((version, status, reason)) = own {
        assert_eq!(
            (minor(version), Some(status.as_u16()), rest.len()),
            (other.version, other.code, 2)
        );
        assert!(!reason.is_ascii() || other.reason.map(str::as_bytes) == Some(reason));
    }
}

fn compare(list: &HeaderList, map: &HeaderMap, fields: &[httparse::Header<'_>]) {
    assert_eq!(list.to_http().as_ref(), Some(map));
    assert_eq!(list.distinct_names().count(), map.keys_len());
    for name in fields
        .iter()
        .flat_map(|it| [it.name.to_owned(), it.name.to_lowercase()])
    {
        assert_eq!(list.contains_key(&name), map.contains_key(&name));
        assert_eq!(
            list.get(&name).map(|it| it.to_str().ok()),
            map.get(&name).map(|it| it.to_str().ok())
        );
        assert!(list.get_all(&name).eq(map.get_all(&name)));
        assert!(
            list.get_all(&name)
                .rev()
                .eq(map.get_all(&name).iter().rev())
        );
        assert!(list.may_have_unusual_names() || !name.contains('_'));
    }
    let (mut lines, mut expected) = (Vec::new(), Vec::new());
    list.write_lines(&mut lines, |_| true);
    for (name, value) in list {
        expected.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    assert_eq!(lines, expected);
    assert!(!list.exceeds(map.len(), lines.len(), 4));
    if !map.is_empty() {
        assert!(list.exceeds(map.len() - 1, lines.len(), 4));
        assert!(list.exceeds(map.len(), lines.len() - 1, 4));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const LINE: &str = "(Host|host|Set-Cookie|[aB]|[AZaz^_`9-]{7,18}):[ \t]{0,2}[xé ]{0,3}\r?\n";

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_list_agrees_with_a_map(lines in vec(LINE, 0..8), edits in vec(any::<u8>(), 0..8)) {
            check(&[lines.concat().as_bytes(), b"\r\n", &edits].concat());
        }
    }

    #[test]
    fn agrees_on_every_change_of_one_byte() {
        for text in [
            &b"GET /abcdef\xc3\xa9~ HTTP/1.1\r\n"[..],
            b"HTTP/1.1 200 OK\r\n",
            b"Http2-Settings: a\xff~b\r\nTE:\r\nX-Y: z\r\n\r\n",
        ] {
            for (at, byte) in (0..text.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
                check(&[&text[..at], &[byte], &text[at + 1..]].concat());
            }
        }
    }

    #[test]
    fn replays_the_fuzz_corpus() {
        testkit::replay_seeds(TARGETS);
    }
}
