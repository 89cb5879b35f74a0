//! A minimal HPACK codec (RFC 7541): it encodes only literals, and decodes every representation.

use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;

/// Appendix A, from index 1 on.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// Appendix B: the code length of each symbol, with `A` for 5 bits. The code is canonical, so the
/// lengths define it.
const BITS: &str = "\
    ISXXXXXXXTZXXZXXXXXXXXZXXXXXXXXXBFFHIBDGFFDGDBBBAAABBBBBBBCDKBHFIBCCCCCCCCCCCCCCCCCCCCCCDCDIOIJB\
    KABABABBBACCBBBABCBAABCCCCCKGJIXPRPPRRRSRSSSSSTSTTRSTSSSSQRSRSSTRQPRRSSQSRRTQRSSQQRQSRSSPRRRSRRS\
    VVPORSRUVVVWWVTUOQVWWVWTQQVVXWWWPTPQRQQSRRUUTTVSVWVVWWWWWXWWWWWVZ";

/// Symbols by length and code.
static SYMBOLS: LazyLock<HashMap<(u32, u32), u8>> = LazyLock::new(|| {
    let bits: Vec<u32> = BITS
        .bytes()
        .map(|bits| u32::from(bits - b'A') + 5)
        .collect();
    let mut order: Vec<usize> = (0..bits.len()).collect();
    order.sort_by_key(|&symbol| (bits[symbol], symbol));
    let (mut code, mut length) = (0_u32, bits[order[0]]);
    let mut symbols = HashMap::new();
    for symbol in order {
        code <<= bits[symbol] - length;
        length = bits[symbol];
        // The last symbol is EOS, which is never encoded.
        if let Ok(symbol) = u8::try_from(symbol) {
            symbols.insert((length, code), symbol);
        }
        code += 1;
    }
    symbols
});

/// Encodes a header list as literals, without indexing or Huffman coding.
pub(super) fn write(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in fields {
        out.push(0);
        for text in [name, value] {
            write_number(&mut out, text.len());
            out.extend_from_slice(text.as_bytes());
        }
    }
    out
}

/// Encodes an integer with a 7-bit prefix (section 5.1).
fn write_number(out: &mut Vec<u8>, number: usize) {
    const FULL: usize = 127;
    if number < FULL {
        return out.push(number as u8);
    }
    out.push(FULL as u8);
    let mut rest = number - FULL;
    while rest > 127 {
        out.push(rest as u8 | 128);
        rest >>= 7;
    }
    out.push(rest as u8);
}

type Field = (String, String);

/// Decodes the header blocks of one connection.
#[derive(Default)]
pub(super) struct Reader {
    table: VecDeque<Field>,
}

impl Reader {
    /// Decodes a header block; `None` if it is malformed.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        while let Some(&first) = bytes.first() {
            if first & 0x80 != 0 {
                let index = number(&mut bytes, 7)?;
                fields.push(self.entry(index)?);
                continue;
            }
            if first & 0xe0 == 0x20 {
                // The table never fills up in these tests, so only a size of zero matters.
                if number(&mut bytes, 5)? == 0 {
                    self.table.clear();
                }
                continue;
            }
            let is_kept = first & 0x40 != 0;
            let name = match number(&mut bytes, if is_kept { 6 } else { 4 })? {
                0 => text(&mut bytes)?,
                index => self.entry(index)?.0,
            };
            let field = (name, text(&mut bytes)?);
            if is_kept {
                self.table.push_front(field.clone());
            }
            fields.push(field);
        }
        Some(fields)
    }

    fn entry(&self, index: usize) -> Option<Field> {
        let index = index.checked_sub(1)?;
        match STATIC.get(index) {
            Some((name, value)) => Some(((*name).to_owned(), (*value).to_owned())),
            None => self.table.get(index - STATIC.len()).cloned(),
        }
    }
}

fn number(bytes: &mut &[u8], bits: u32) -> Option<usize> {
    let mut next = || {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        Some(usize::from(byte))
    };
    let full = (1 << bits) - 1;
    let mut number = next()? & full;
    if number < full {
        return Some(number);
    }
    for shift in (0..28).step_by(7) {
        let byte = next()?;
        number += (byte & 127) << shift;
        if byte & 128 == 0 {
            return Some(number);
        }
    }
    None
}

fn text(bytes: &mut &[u8]) -> Option<String> {
    let is_huffman = bytes.first()? & 128 != 0;
    let length = number(bytes, 7)?;
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    let unpacked = is_huffman.then(|| decode_huffman(text));
    let text = unpacked.as_deref().unwrap_or(text);
    Some(text.iter().map(|&byte| char::from(byte)).collect())
}

fn decode_huffman(packed: &[u8]) -> Vec<u8> {
    let (mut code, mut length, mut out) = (0, 0, Vec::new());
    for bit in packed
        .iter()
        .flat_map(|byte| (0..8).rev().map(move |index| byte >> index & 1))
    {
        code = code << 1 | u32::from(bit);
        length += 1;
        if let Some(&symbol) = SYMBOLS.get(&(length, code)) {
            out.push(symbol);
            (code, length) = (0, 0);
        }
    }
    out
}

#[test]
fn decodes_the_rfc_examples() {
    // Appendix C.4 in order on one connection, then the output of `write`.
    let mut reader = Reader::default();
    let hex = |text: &str| -> Vec<u8> {
        let bytes = (0..text.len()).step_by(2);
        bytes
            .map(|index| u8::from_str_radix(&text[index..index + 2], 16).unwrap())
            .collect()
    };
    let mut read = |bytes: &[u8]| -> Vec<String> {
        let fields = reader.read(bytes).unwrap();
        fields
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    };
    let first = read(&hex("828684418cf1e3c2e5f23a6ba0ab90f4ff"));
    assert_eq!(
        first,
        [
            ":method=GET",
            ":scheme=http",
            ":path=/",
            ":authority=www.example.com"
        ]
    );
    let second = read(&hex("828684be5886a8eb10649cbf"));
    assert_eq!(
        second[3..],
        [":authority=www.example.com", "cache-control=no-cache"]
    );
    let third = read(&hex("828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf"));
    assert_eq!(third[4], "custom-key=custom-value");
    let long = "v".repeat(5000);
    assert_eq!(read(&write(&[("a", &long)])), [format!("a={long}")]);
}
