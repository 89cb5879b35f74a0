//! Chooses an encoding by the weights in `Accept-Encoding` (RFC 9110, 12.5.3).

use proxy_config::filter::compress::Encoding;

/// A q-value, in thousandths.
type Weight = u16;

const WEIGHT_MAX: Weight = 1000;

/// The encoding that the client rates highest, or `None` to leave the response as it is. `accepted`
/// has the items of `Accept-Encoding`, and the order of `offered` breaks ties.
pub fn choose_encoding<'a>(
    accepted: impl Iterator<Item = &'a [u8]>,
    offered: &[Encoding],
) -> Option<Encoding> {
    let mut named = [None; Encoding::ALL.len()];
    let (mut identity, mut wildcard) = (None, None);
    for item in accepted {
        let mut parts = item.splitn(2, |byte| *byte == b';');
        let name = parts.next().unwrap_or_default().trim_ascii();
        let is = |known: &str| name.eq_ignore_ascii_case(known.as_bytes());
        let slot = match Encoding::ALL.into_iter().find(|it| is(it.as_str())) {
            Some(encoding) => &mut named[encoding as usize],
            None if is("x-gzip") => &mut named[Encoding::Gzip as usize],
            None if is("identity") => &mut identity,
            None if is("*") => &mut wildcard,
            None => continue,
        };
        // A malformed weight refuses the encoding: an uncompressed response is always readable.
        let weight = parts.next().map_or(Some(WEIGHT_MAX), parse_weight);
        slot.get_or_insert_with(|| weight.unwrap_or(0));
    }
    let weight = |encoding: Encoding| named[encoding as usize].or(wildcard).unwrap_or(0);
    // A client that sends `*` may not know the newer encodings, so it gets gzip.
    let rank = |encoding: &Encoding| {
        let is_named = named[*encoding as usize].is_some();
        (
            weight(*encoding),
            is_named,
            !is_named && *encoding == Encoding::Gzip,
        )
    };
    // `max_by_key` returns the last of equal elements.
    let best = offered.iter().rev().copied().max_by_key(rank)?;
    let threshold = identity.or(wildcard).unwrap_or(0).max(1);
    (weight(best) >= threshold).then_some(best)
}

/// Parses `q=0.5` into thousandths.
pub fn parse_weight(parameter: &[u8]) -> Option<Weight> {
    let (whole, fraction) = match parameter.trim_ascii() {
        [b'q' | b'Q', b'=', whole @ (b'0' | b'1')] => (whole, &[][..]),
        [
            b'q' | b'Q',
            b'=',
            whole @ (b'0' | b'1'),
            b'.',
            fraction @ ..,
        ] => (whole, fraction),
        _ => return None,
    };
    if fraction.len() > 3 || !fraction.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let digits = std::iter::once(whole).chain(fraction);
    let places = digits.zip([WEIGHT_MAX, 100, 10, 1]);
    let weight: Weight = places
        .map(|(digit, unit)| Weight::from(digit - b'0') * unit)
        .sum();
    (weight <= WEIGHT_MAX).then_some(weight)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(header: &str, offered: &[Encoding]) -> &'static str {
        let items = header.split(',').map(str::as_bytes);
        choose_encoding(items, offered).map_or("identity", Encoding::as_str)
    }

    #[test]
    fn the_highest_weight_wins() {
        for (header, expected) in [
            ("", "identity"),
            ("deflate, gzipped", "identity"),
            ("gzip, deflate, br, zstd", "zstd"),
            ("gzip, br", "br"),
            ("X-GZIP", "gzip"),
            ("br;q=0.5, gzip ; Q=0.501", "gzip"),
            ("br;q=1.000, zstd;q=0.999", "br"),
            ("gzip;q=0.001", "gzip"),
            ("gzip;q=0, br;q=0.", "identity"),
            ("gzip;q=0, gzip", "identity"),
            ("gzip;q=0.5, identity", "identity"),
            ("gzip, identity", "gzip"),
            ("identity;q=0", "identity"),
            ("*", "gzip"),
            ("*, br", "br"),
            ("*, gzip;q=0", "zstd"),
            ("*;q=0", "identity"),
            ("*;q=0, br;q=0.1", "br"),
        ] {
            assert_eq!(choose(header, &Encoding::ALL), expected, "{header}");
        }
    }

    #[test]
    fn only_an_offered_encoding_is_chosen_and_their_order_breaks_ties() {
        let offered = [Encoding::Gzip, Encoding::Brotli];
        assert_eq!(choose("zstd, br, gzip", &offered), "gzip");
        assert_eq!(choose("zstd", &offered), "identity");
    }

    #[test]
    fn a_malformed_weight_refuses_its_encoding() {
        for weight in [
            "", "q=", "q=2", "q=1.1", "q=-1", "q=0.5555", "q=0.x", "level=1",
        ] {
            let header = format!("br;{weight}, gzip;q=0.1");
            assert_eq!(choose(&header, &Encoding::ALL), "gzip", "{weight}");
        }
    }
}
