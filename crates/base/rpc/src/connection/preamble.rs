//! Detects the protocol of a connection from its first bytes, which are passed on unchanged.

use http2_proto::PREFACE;
use tokio::io::ReadBuf;

const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS: u8 = 4;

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
        self.phase == Phase::Done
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
        let rest = &self.bytes[self.inspected..];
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
            Phase::Settings => {
                match rest.first_chunk::<FRAME_HEADER_BYTES>() {
                    Some([_, _, _, SETTINGS, ..]) => self.phase = Phase::Done,
                    Some(_) => self.mark_mismatch(),
                    None => {}
                }
                return false;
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

#[cfg(test)]
mod tests {
    use super::*;

    const HEADERS: u8 = 1;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let head = [length[1], length[2], length[3], kind, flags, 0, 0, 0, 1];
        [&head, payload].concat()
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
    fn passes_on_the_preface_without_waiting_for_the_first_request() {
        let mut preamble = Preamble::default();
        let greeting = opened(&[]);
        preamble.feed(&greeting);
        let mut space = [0; 256];
        let mut buffer = ReadBuf::new(&mut space);
        assert!(preamble.drain_into(&mut buffer));
        assert_eq!(buffer.filled(), greeting);
    }

    #[test]
    fn distinguishes_http2_from_other_protocols() {
        let without_settings = [PREFACE, &frame(HEADERS, 4, &[0x83])].concat();
        let cases: [(&[u8], bool); 9] = [
            (b"", false),
            (PREFACE, false),
            (&opened(&[]), false),
            (&opened(&frame(HEADERS, 4, &[0x83])), false),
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
        let garbage: [&[u8]; 5] = [
            b"GET / HTTP/1.1\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nXX",
            &opened(&frame(1, 4, &[0x41, 0x7f, 0xff, 0xff, 0xff, 0xff])),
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
