//! The fuzz target: a list agrees with `http::HeaderMap` on any head, and after any edits.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{HeaderList, Value};

type FuzzFn = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, FuzzFn)] = &[("header_list", check)];

/// The input is a header section, and then one byte for each edit.
fn check(input: &[u8]) {
    assert_eq!(
        Value::new(input).is_some(),
        HeaderValue::from_bytes(input).is_ok()
    );
    let mut fields = [httparse::EMPTY_HEADER; 32];
    let Ok(httparse::Status::Complete((length, fields))) =
        httparse::parse_headers(input, &mut fields)
    else {
        return;
    };
    let mut list = HeaderList::new();
    let owned = |field: &httparse::Header<'_>| {
        Some((field.name.parse().ok()?, field.value.try_into().ok()?))
    };
    let received: Option<Vec<(HeaderName, HeaderValue)>> = fields.iter().map(owned).collect();
    assert_eq!(
        list.load(&input[..length], fields).is_some(),
        received.is_some()
    );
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
    fn replays_the_fuzz_corpus() {
        testkit::replay_seeds(TARGETS);
    }
}
