//! Decodes bodies in every framing, and encodes chunks (RFC 9112, 7.1).
//!
//! Requests are parsed strictly: only CR LF and hex digits. Responses are parsed leniently, because
//! they are framed again. The decoder never copies: a step reports how many bytes at the front of
//! the buffer are data.

use bytes::{Buf, Bytes, BytesMut};
use http_head::{HeaderList, LineEnds};

use super::repair::without_leading_zeros;
use super::trailers::{TRAILER_BYTES_MAX, parse_trailers};
use crate::protocol::message::{BodyError, Framing, Step};

/// The limit of a request's chunk size line, including its extensions.
const SIZE_LINE_BYTES_MAX: usize = 4096;
/// The limit of all chunk extensions in one body, so that tiny chunks cannot carry a flood of them.
const EXTENSION_BYTES_MAX: usize = 16 * 1024;
/// More hex digits exceed 60 bits, and no body is that large.
const SIZE_DIGITS_MAX: usize = 15;

#[derive(Debug)]
enum DecoderState {
    Length(u64),
    UntilClose,
    Chunk(ChunkState),
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkState {
    Size,
    Data(u64),
    DataEnd,
    /// Nothing has followed the last chunk yet.
    Last,
    Trailers,
}

/// The decoder of one body.
#[derive(Debug)]
pub(crate) struct BodyDecoder {
    state: DecoderState,
    is_lenient: bool,
    extension_bytes: usize,
    trailers: Option<HeaderList>,
}

impl BodyDecoder {
    pub(crate) fn new(framing: Framing) -> Self {
        Self {
            state: match framing {
                Framing::Empty => DecoderState::End,
                Framing::Length(length) => DecoderState::Length(length),
                Framing::Chunked => DecoderState::Chunk(ChunkState::Size),
                Framing::UntilClose => DecoderState::UntilClose,
            },
            is_lenient: false,
            extension_bytes: 0,
            trailers: None,
        }
    }

    /// A decoder for responses. It also accepts padded sizes, bare line feeds, extensions on any
    /// number of chunks, and a connection that closes right after the last chunk.
    pub(crate) fn lenient(framing: Framing) -> Self {
        Self {
            is_lenient: true,
            ..Self::new(framing)
        }
    }

    /// Whether the body is complete.
    pub(crate) fn is_end(&self) -> bool {
        matches!(self.state, DecoderState::End)
    }

    /// Consumes any framing at the front of `buffer`, and reports what follows.
    #[inline]
    pub(crate) fn step(&mut self, buffer: &mut BytesMut) -> Result<Step, BodyError> {
        loop {
            let available = buffer.len() as u64;
            return Ok(match &mut self.state {
                DecoderState::End => Step::End,
                _ if available == 0 => Step::Pending,
                DecoderState::Length(left) => Step::Data(available.min(*left) as usize),
                DecoderState::UntilClose => Step::Data(buffer.len()),
                DecoderState::Chunk(ChunkState::Data(left)) => {
                    Step::Data(available.min(*left) as usize)
                }
                DecoderState::Chunk(position) => {
                    let state = *position;
                    if self.read_chunk_framing(state, buffer)? {
                        continue;
                    }
                    Step::Pending
                }
            });
        }
    }

    /// Removes `count` bytes of data from `buffer`, at most as many as the last step reported.
    pub(crate) fn consume(&mut self, buffer: &mut BytesMut, count: usize) {
        match count == buffer.len() {
            true => buffer.clear(),
            false => buffer.advance(count),
        }
        self.advance(count);
    }

    /// Like [`BodyDecoder::consume`], but returns the data.
    pub(crate) fn take(&mut self, buffer: &mut BytesMut, count: usize) -> Bytes {
        self.advance(count);
        buffer.split_to(count).freeze()
    }

    fn advance(&mut self, count: usize) {
        match &mut self.state {
            DecoderState::Length(left) => {
                *left -= count as u64;
                if *left == 0 {
                    self.state = DecoderState::End;
                }
            }
            DecoderState::Chunk(ChunkState::Data(left)) => {
                *left -= count as u64;
                if *left == 0 {
                    self.state = DecoderState::Chunk(ChunkState::DataEnd);
                }
            }
            DecoderState::UntilClose | DecoderState::Chunk(_) | DecoderState::End => {}
        }
    }

    /// Handles the end of the connection, which is an error unless it may end the body.
    pub(crate) fn at_eof(&mut self) -> Result<(), BodyError> {
        match self.state {
            DecoderState::UntilClose => {
                self.state = DecoderState::End;
                Ok(())
            }
            DecoderState::Chunk(ChunkState::Last) if self.is_lenient => {
                self.state = DecoderState::End;
                Ok(())
            }
            DecoderState::End => Ok(()),
            DecoderState::Length(_) | DecoderState::Chunk(_) => Err(BodyError::Truncated),
        }
    }

    /// Takes the trailers of a complete chunked body.
    pub(crate) fn take_trailers(&mut self) -> Option<HeaderList> {
        self.trailers.take()
    }

    /// Consumes one element of chunk framing. Returns false if it is incomplete.
    #[inline(never)]
    fn read_chunk_framing(
        &mut self,
        state: ChunkState,
        buffer: &mut BytesMut,
    ) -> Result<bool, BodyError> {
        let next = match state {
            ChunkState::Size => match self.size_line(buffer)? {
                None => return Ok(false),
                Some(0) => ChunkState::Last,
                Some(size) => ChunkState::Data(size),
            },
            ChunkState::DataEnd if self.is_lenient && buffer.starts_with(b"\n") => {
                buffer.advance(1);
                ChunkState::Size
            }
            ChunkState::DataEnd => {
                if !b"\r\n".starts_with(&buffer[..buffer.len().min(2)]) {
                    return Err(BodyError::Malformed("a chunk is longer than its size"));
                }
                if buffer.len() < 2 {
                    return Ok(false);
                }
                buffer.advance(2);
                ChunkState::Size
            }
            ChunkState::Last => ChunkState::Trailers,
            ChunkState::Trailers => {
                let line_ends = match self.is_lenient {
                    true => LineEnds::Lenient,
                    false => LineEnds::Strict,
                };
                let Some(trailers) = parse_trailers(buffer, line_ends)? else {
                    return Ok(false);
                };
                self.trailers = trailers;
                self.state = DecoderState::End;
                return Ok(true);
            }
            ChunkState::Data(_) => return Ok(true),
        };
        self.state = DecoderState::Chunk(next);
        Ok(true)
    }

    fn size_line(&mut self, buffer: &mut BytesMut) -> Result<Option<u64>, BodyError> {
        let bytes_max = match self.is_lenient {
            true => EXTENSION_BYTES_MAX,
            false => SIZE_LINE_BYTES_MAX,
        };
        let Some(end) = memchr::memchr(b'\n', buffer) else {
            if buffer.len() > bytes_max {
                return Err(BodyError::Malformed("a chunk size line is too long"));
            }
            return Ok(None);
        };
        let line = match self.is_lenient {
            true => Some(without_leading_zeros(buffer[..end].trim_ascii())),
            false => buffer[..end].strip_suffix(b"\r"),
        };
        let line = line.ok_or(BodyError::Malformed("a chunk size line is malformed"))?;
        let digits = line.iter().take_while(|b| b.is_ascii_hexdigit()).count();
        let extension = &line[digits..];
        let blank = extension.iter().take_while(|b| matches!(b, b' ' | b'\t'));
        let blank = blank.count();
        let well_formed = (1..=SIZE_DIGITS_MAX).contains(&digits)
            && end <= bytes_max
            && (extension.is_empty() || extension.get(blank) == Some(&b';'))
            && !extension.contains(&b'\r');
        if !well_formed {
            return Err(BodyError::Malformed("a chunk size line is malformed"));
        }
        self.extension_bytes += extension.len();
        if !self.is_lenient && self.extension_bytes > EXTENSION_BYTES_MAX {
            return Err(BodyError::Malformed("chunk extensions are too long"));
        }
        let size = line[..digits].iter().fold(0_u64, |size, digit| {
            size << 4 | u64::from(char::from(*digit).to_digit(16).unwrap_or_default())
        });
        buffer.advance(end + 1);
        Ok(Some(size))
    }
}

/// Writes the size line of a chunk of `size` bytes; after the data comes [`write_chunk_end`].
pub(crate) fn write_chunk_start(out: &mut Vec<u8>, size: usize) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut digits = [0; 16];
    let mut at = digits.len();
    let mut rest = size;
    loop {
        at -= 1;
        digits[at] = DIGITS[rest & 15];
        rest >>= 4;
        if rest == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[at..]);
    out.extend_from_slice(b"\r\n");
}

/// Writes what follows a chunk's data.
pub(crate) fn write_chunk_end(out: &mut Vec<u8>) {
    out.extend_from_slice(b"\r\n");
}

const _: () = assert!(TRAILER_BYTES_MAX >= SIZE_LINE_BYTES_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `input` given in pieces of `piece` bytes.
    fn decode(framing: Framing, input: &[u8], piece: usize) -> Result<(Vec<u8>, usize), BodyError> {
        let mut decoder = BodyDecoder::new(framing);
        let mut buffer = BytesMut::new();
        let mut data = Vec::new();
        let mut pieces = input.chunks(piece);
        loop {
            match decoder.step(&mut buffer)? {
                Step::Data(count) => {
                    data.extend_from_slice(&buffer[..count]);
                    decoder.consume(&mut buffer, count);
                }
                Step::End => {
                    let rest = buffer.len() + pieces.map(<[u8]>::len).sum::<usize>();
                    return Ok((data, rest));
                }
                Step::Pending => match pieces.next() {
                    Some(piece) => buffer.extend_from_slice(piece),
                    None => decoder.at_eof()?,
                },
            }
        }
    }

    #[test]
    fn decodes_every_framing_at_every_split() {
        let chunked = b"5\r\nhello\r\n06 ; a=b\r\n world\r\n0\r\nx-sum: 1\r\n\r\nnext";
        for piece in 1..=chunked.len() {
            let read = |framing, input: &[u8]| decode(framing, input, piece).unwrap();
            assert_eq!(
                read(Framing::Chunked, chunked),
                (b"hello world".to_vec(), 4)
            );
            assert_eq!(
                read(Framing::Length(5), b"hellonext"),
                (b"hello".to_vec(), 4)
            );
            assert_eq!(read(Framing::UntilClose, b"hello"), (b"hello".to_vec(), 0));
            assert_eq!(read(Framing::Empty, b"next"), (Vec::new(), 4));
        }
    }

    #[test]
    fn rejects_malformed_chunks_and_truncated_bodies() {
        for broken in [
            &b"\r\n"[..],
            b"x\r\n",
            b"-1\r\n",
            b"+1\r\n",
            b"0x1\r\n",
            b" 1\r\n",
            b"1 \r\n",
            b"1\n",
            b"1;a\rb\r\n",
            b"1\r\nab\r\n",
            b"1\r\na\n",
            b"1000000000000000\r\n",
            b"0\r\nbad trailer\r\n\r\n",
            b"0\r\na: b\n\n",
        ] {
            for piece in [1, broken.len()] {
                let refused = decode(Framing::Chunked, broken, piece);
                let text = String::from_utf8_lossy(broken);
                assert!(matches!(refused, Err(BodyError::Malformed(_))), "{text:?}");
            }
        }
        for (framing, short) in [
            (Framing::Length(5), &b"hell"[..]),
            (Framing::Chunked, b"5\r\nhell"),
            (Framing::Chunked, b"5\r\nhello\r\n0\r\n"),
        ] {
            assert_eq!(decode(framing, short, 1), Err(BodyError::Truncated));
        }
    }

    #[test]
    fn rejects_floods_of_chunk_extensions() {
        let line = format!("{};{}\r\n", 1, "e".repeat(SIZE_LINE_BYTES_MAX));
        assert!(decode(Framing::Chunked, line.as_bytes(), 64).is_err());
        let many = format!("1;{}\r\na\r\n", "e".repeat(1000)).repeat(17);
        assert!(decode(Framing::Chunked, many.as_bytes(), 64).is_err());
    }

    #[test]
    fn encoded_chunks_round_trip() {
        for size in [1, 9, 10, 15, 16, 255, 4096, 70_000] {
            let mut out = Vec::new();
            write_chunk_start(&mut out, size);
            out.extend(vec![b'a'; size]);
            write_chunk_end(&mut out);
            out.extend_from_slice(b"0\r\n\r\n");
            let (data, rest) = decode(Framing::Chunked, &out, 1000).unwrap();
            assert_eq!((data.len(), rest), (size, 0));
        }
    }
}
