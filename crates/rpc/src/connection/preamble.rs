//! Inspects the bytes of a connection up to and including its first request.
//!
//! Finds the first HEADERS frame (RFC 9113, 4.1 and 6.2) and the authority in it (RFC 7541, 6).
//! Anything unexpected is passed on unchanged, for HTTP/2 to reject.

use tokio::io::ReadBuf;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The largest frame that is buffered until it is complete: HTTP/2's default maximum. A larger one
/// is passed on uninspected.
const FRAME_BYTES_MAX: usize = 16 * 1024;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// The longest token that is accepted as an HTTP/1.1 method.
const METHOD_BYTES_MAX: usize = 16;

/// The protocols that a port accepts.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Protocols {
    /// HTTP/2 only, for gRPC.
    #[default]
    Http2,
    /// HTTP/1.1 and HTTP/2, for gRPC and the JSON gateway.
    Http1Or2,
}

/// Bytes that were received and not passed on yet.
#[derive(Debug, Default)]
pub(crate) struct Preamble {
    protocols: Protocols,
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that may be passed on.
    inspected: usize,
    phase: Phase,
    /// The connection does not start with a protocol of the port.
    mismatch: bool,
    /// The connection started with the HTTP/2 preface.
    has_preface: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Preface,
    /// Expecting the first frame, which must be SETTINGS (RFC 9113, 3.4).
    Settings,
    Frames,
    /// Inspection has finished.
    Done,
}

impl Preamble {
    pub(crate) fn new(protocols: Protocols) -> Self {
        Self {
            protocols,
            ..Self::default()
        }
    }

    /// Adds received bytes. An empty slice means end of stream.
    pub(crate) fn feed(&mut self, received: &[u8]) {
        self.bytes.extend_from_slice(received);
        if received.is_empty() {
            // A connection that closes without sending a byte is a port check, not a mismatch.
            self.mismatch |= self.phase == Phase::Preface && !self.bytes.is_empty();
            self.phase = Phase::Done;
        }
        while self.inspect_next() {}
        if self.phase == Phase::Done {
            self.inspected = self.bytes.len();
        }
    }

    /// Moves inspected bytes into `buffer`. Returns false if more input is needed first.
    pub(crate) fn drain_into(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let count = self.inspected.min(buffer.remaining());
        buffer.put_slice(&self.bytes[..count]);
        self.bytes.drain(..count);
        self.inspected -= count;
        count > 0 || self.is_done() || buffer.remaining() == 0
    }

    /// Whether the client uses a protocol that the port does not accept.
    pub(crate) fn is_mismatch(&self) -> bool {
        self.mismatch
    }

    /// Whether inspection has finished and all bytes were passed on.
    pub(crate) fn is_done(&self) -> bool {
        self.phase == Phase::Done && self.bytes.is_empty()
    }

    /// Whether to serve the connection as HTTP/2; `None` until enough bytes have arrived.
    pub(crate) fn is_http2(&self) -> Option<bool> {
        let is_known = self.phase != Phase::Preface;
        is_known.then_some(self.has_preface || self.protocols == Protocols::Http2)
    }

    pub(crate) fn is_protocol_known(&self) -> bool {
        !matches!(self.phase, Phase::Preface | Phase::Settings)
    }

    /// Handles the preamble timeout. A client that sent nothing at all is not a mismatch.
    pub(crate) fn expire(&mut self) {
        self.mismatch |= self.phase != Phase::Preface || !self.bytes.is_empty();
    }

    fn mark_mismatch(&mut self) {
        self.mismatch = true;
        self.phase = Phase::Done;
    }

    /// Inspects the next preface or frame. Returns false if it is incomplete or inspection has
    /// ended.
    fn inspect_next(&mut self) -> bool {
        let rest = &mut self.bytes[self.inspected..];
        let consumed = match self.phase {
            Phase::Done => return false,
            Phase::Preface if PREFACE.starts_with(rest) && rest.len() < PREFACE.len() => {
                return false;
            }
            Phase::Preface if !rest.starts_with(PREFACE) => {
                match self.protocols {
                    Protocols::Http2 => self.mark_mismatch(),
                    Protocols::Http1Or2 => match starts_like_http1(rest) {
                        Some(true) => self.phase = Phase::Done,
                        Some(false) => self.mark_mismatch(),
                        None => {}
                    },
                }
                return false;
            }
            Phase::Preface => {
                self.phase = Phase::Settings;
                self.has_preface = true;
                PREFACE.len()
            }
            Phase::Settings | Phase::Frames => {
                let Some((head, payload)) = rest.split_first_chunk_mut::<FRAME_HEADER_BYTES>()
                else {
                    return false;
                };
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                let (kind, flags) = (head[3], head[4]);
                if self.phase == Phase::Settings && kind != SETTINGS {
                    self.mark_mismatch();
                    return false;
                }
                self.phase = Phase::Frames;
                if length > FRAME_BYTES_MAX {
                    self.phase = Phase::Done;
                    return false;
                }
                let Some(payload) = payload.get_mut(..length) else {
                    return false;
                };
                if kind == HEADERS {
                    // `None` means a truncated header block, which HTTP/2 will reject.
                    let _ = fix_authority(payload, flags);
                    self.phase = Phase::Done;
                }
                FRAME_HEADER_BYTES + length
            }
        };
        self.inspected += consumed;
        true
    }
}

/// Whether `bytes` start like an HTTP/1.1 request; `None` if more bytes are needed.
fn starts_like_http1(bytes: &[u8]) -> Option<bool> {
    let capital = |byte: &&u8| byte.is_ascii_uppercase();
    let length = bytes.iter().take_while(capital).count();
    match bytes.get(length) {
        None if length <= METHOD_BYTES_MAX => None,
        // `PRI` is reserved for the HTTP/2 preface, which did not match.
        Some(b' ') => Some((1..=METHOD_BYTES_MAX).contains(&length) && &bytes[..length] != b"PRI"),
        _ => Some(false),
    }
}

/// Fixes the authority in the payload of a HEADERS frame.
fn fix_authority(payload: &mut [u8], flags: u8) -> Option<()> {
    let mut at = 0;
    if flags & PADDED != 0 {
        at += 1;
    }
    if flags & PRIORITY != 0 {
        at += 5;
    }
    loop {
        let first = *payload.get(at)?;
        let name = match first {
            // An indexed header field.
            0x80.. => {
                integer(payload, &mut at, 7)?;
                continue;
            }
            0x40.. => integer(payload, &mut at, 6)?,
            // A dynamic table size update.
            0x20.. => {
                integer(payload, &mut at, 5)?;
                continue;
            }
            _ => integer(payload, &mut at, 4)?,
        };
        let is_authority = if name == 0 {
            payload.get(skip_string(payload, &mut at)?)? == b":authority"
        } else {
            name == AUTHORITY
        };
        if is_authority {
            let is_huffman = *payload.get(at)? & 0x80 != 0;
            let value = skip_string(payload, &mut at)?;
            let value = payload.get_mut(value)?;
            replace_scheme(value, is_huffman);
            if !is_huffman {
                replace_address_list(value);
            }
            return Some(());
        }
        skip_string(payload, &mut at)?;
    }
}

/// Replaces `http://` with `httpx--`, which is valid in a host name. In HPACK's Huffman code `x`
/// has the same length as `:`, and `-` the same as `/`.
fn replace_scheme(value: &mut [u8], is_huffman: bool) {
    let (from, to): (&[u8], &[u8]) = if is_huffman {
        (
            &[0x9d, 0x29, 0xae, 0xe3, 0x0c],
            &[0x9d, 0x29, 0xaf, 0xca, 0xcb],
        )
    } else {
        (b"http://", b"httpx--")
    };
    // The last bit of the second `/` falls into the sixth byte. It is zero, as in the code of `-`.
    let is_url =
        value.starts_with(from) && (!is_huffman || value.get(5).is_some_and(|b| b >> 7 == 0));
    if is_url {
        value[..to.len()].copy_from_slice(to);
    }
}

/// Makes a valid host name of a list such as `10.0.0.1:80,10.0.0.2:80`. gRPC's C core sends that,
/// without Huffman coding, for an `ipv4:` target with several addresses.
fn replace_address_list(value: &mut [u8]) {
    if value.contains(&b',') {
        for byte in value.iter_mut().filter(|byte| **byte == b':') {
            *byte = b'-';
        }
    }
}

/// Skips a string literal and returns the range of its bytes.
fn skip_string(payload: &[u8], at: &mut usize) -> Option<std::ops::Range<usize>> {
    let length = integer(payload, at, 7)?;
    let bytes = *at..at.checked_add(length)?;
    *at = bytes.end;
    Some(bytes)
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541, 5.1).
fn integer(payload: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let low = (1_usize << bits) - 1;
    let mut value = usize::from(*payload.get(*at)?) & low;
    *at += 1;
    if value < low {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = *payload.get(*at)?;
        *at += 1;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    // Larger than any buffered frame.
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `http://127.0.0.1:1` and `httpx--127.0.0.1:1`, Huffman-coded (RFC 7541, appendix B).
    const CODED: &[u8] = &[
        0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x07,
    ];
    const FIXED: &[u8] = &[
        0x9d, 0x29, 0xaf, 0xca, 0xcb, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x07,
    ];

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let head = [length[1], length[2], length[3], kind, flags, 0, 0, 0, 1];
        [&head, payload].concat()
    }

    /// A request as grpc-go writes it: method and scheme by index, then path and authority.
    fn headers(huffman: bool, authority: &[u8]) -> Vec<u8> {
        let flag = if huffman { 0x80 } else { 0 };
        let length = u8::try_from(authority.len()).unwrap() | flag;
        [
            &[0x83, 0x86, 0x44, 2, b'/', b'x', 0x41, length],
            authority,
            &[0x88],
        ]
        .concat()
    }

    fn opened(request: &[u8]) -> Vec<u8> {
        [PREFACE, &frame(4, 0, &[]), &frame(8, 0, &[0; 4]), request].concat()
    }

    /// The output when `bytes` are fed in chunks of the given size.
    fn through(bytes: &[u8], chunk: usize) -> Vec<u8> {
        let (mut preamble, mut all) = (Preamble::default(), Vec::new());
        for chunk in bytes.chunks(chunk).chain([&[][..]]) {
            preamble.feed(chunk);
            let mut space = [0; 7];
            loop {
                let mut buffer = ReadBuf::new(&mut space);
                preamble.drain_into(&mut buffer);
                if buffer.filled().is_empty() {
                    break;
                }
                all.extend_from_slice(buffer.filled());
            }
        }
        assert!(preamble.is_done());
        all
    }

    #[test]
    fn rewrites_an_authority_that_lists_addresses() {
        // The C core spells out the names of the fields.
        let names: &[u8] = b"@\x05:path\x02/x@\x0a:authority\x17";
        let request = |authority: &[u8]| opened(&frame(1, 4, &[names, authority].concat()));
        let fixed = request(b"10.0.0.1-80,10.0.0.2-80");
        assert_eq!(through(&request(b"10.0.0.1:80,10.0.0.2:80"), 5), fixed);
    }

    #[test]
    fn rewrites_a_url_authority_at_any_chunk_size() {
        let later = frame(1, 4, &headers(false, b"http://later:1"));
        let cases = [
            (true, CODED, FIXED),
            (false, &b"http://a:1"[..], &b"httpx--a:1"[..]),
            (false, b"a:1", b"a:1"),
            (false, b"http:/", b"http:/"),
        ];
        for (huffman, sent, seen) in cases {
            let whole = |authority| opened(&frame(1, 4, &headers(huffman, authority)));
            let sent = [whole(sent), later.clone()].concat();
            let seen = [whole(seen), later.clone()].concat();
            for chunk in [1, 5, 64, 4096] {
                assert_eq!(through(&sent, chunk), seen, "by {chunk}");
            }
        }
    }

    #[test]
    fn skips_padding_and_priority() {
        let with = |authority: &[u8]| {
            let head = headers(false, authority);
            let payload = [&[2, 0, 0, 0, 0, 9], &head[..], &[0, 0]].concat();
            opened(&frame(1, 4 | PADDED | PRIORITY, &payload))
        };
        assert_eq!(through(&with(b"http://a:1"), 16), with(b"httpx--a:1"));
    }

    #[test]
    fn passes_on_the_preface_without_waiting_for_the_first_request() {
        let mut preamble = Preamble::default();
        let greeting = opened(&[]);
        preamble.feed(&greeting);
        let mut space = [0; 256];
        let mut buffer = ReadBuf::new(&mut space);
        assert!(preamble.drain_into(&mut buffer));
        assert_eq!(buffer.filled(), greeting);
        assert!(!preamble.drain_into(&mut buffer), "more must arrive");
    }

    #[test]
    fn distinguishes_http2_from_other_protocols() {
        let without_settings = [PREFACE, &frame(HEADERS, 4, &headers(false, b"a:1"))].concat();
        let cases: [(&[u8], bool); 9] = [
            (b"", false),
            (PREFACE, false),
            (&opened(&[]), false),
            (&opened(&frame(HEADERS, 4, &headers(false, b"a:1"))), false),
            // Errors after a valid preface are left to HTTP/2.
            (&opened(&[0xff; 30]), false),
            (b"PR", true),
            (b"GET / HTTP/1.1\r\n\r\n", true),
            (&[PREFACE, &[0xff; 30]].concat(), true),
            (&without_settings, true),
        ];
        for (bytes, mismatch) in cases {
            for chunk in [1, 4096] {
                let mut preamble = Preamble::default();
                for chunk in bytes.chunks(chunk).chain([&[][..]]) {
                    if preamble.phase != Phase::Done {
                        preamble.feed(chunk);
                    }
                }
                assert_eq!(preamble.is_mismatch(), mismatch, "{bytes:?} by {chunk}");
            }
        }
    }

    #[test]
    fn http1_is_not_a_mismatch_on_a_gateway_port() {
        let cases: [(&[u8], bool); 8] = [
            (b"", false),
            (PREFACE, false),
            (b"GET / HTTP/1.1\r\n\r\n", false),
            (b"POST /v3/kv/put HTTP/1.1\r\n", false),
            (b"GE", true),
            (b" GET / HTTP/1.1\r\n\r\n", true),
            (b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n", true),
            (b"ABCDEFGHIJKLMNOPQRSTUVWXYZ", true),
        ];
        for (bytes, mismatch) in cases {
            for chunk in [1, 4096] {
                let mut preamble = Preamble::new(Protocols::Http1Or2);
                let mut all = Vec::new();
                for chunk in bytes.chunks(chunk).chain([&[][..]]) {
                    preamble.feed(chunk);
                    let mut space = [0; 64];
                    let mut buffer = ReadBuf::new(&mut space);
                    preamble.drain_into(&mut buffer);
                    all.extend_from_slice(buffer.filled());
                }
                assert_eq!(preamble.is_mismatch(), mismatch, "{bytes:?} by {chunk}");
                assert_eq!(all, bytes, "by {chunk}");
            }
        }
    }

    #[test]
    fn passes_garbage_on_unchanged() {
        let garbage: [&[u8]; 6] = [
            b"GET / HTTP/1.1\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nXX",
            &opened(&frame(1, 4, &[0x41, 0x7f, 0xff, 0xff, 0xff, 0xff])),
            &opened(&frame(1, PADDED | PRIORITY, &[])),
            &opened(&[0xff; 30]),
            &opened(&[0, 0, 9, 1]),
        ];
        for bytes in garbage {
            for chunk in [1, 4096] {
                assert_eq!(through(bytes, chunk), bytes);
            }
        }
    }
}
