//! Property tests: the codec never panics, and its result does not depend on how input is split.

use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::protocol::message::{
    BodyError, FIELDS_MAX, Framing, HeadError, RequestHead, ResponseHead, Step,
};

const LIMITS: HeadLimits = HeadLimits {
    bytes_max: 512,
    line_ends: LineEnds::Strict,
};

/// The data of a body and the bytes after it, or the error.
type Read = Result<(Vec<u8>, Vec<u8>), BodyError>;

/// A head and the bytes after it, if the head is complete.
type Taken = Result<Option<(Vec<u8>, Vec<u8>)>, HeadError>;

/// Reads a body from pieces.
fn read_body(framing: Framing, pieces: &[&[u8]]) -> Read {
    read_by(BodyDecoder::new(framing), pieces)
}

fn read_by(mut decoder: BodyDecoder, pieces: &[&[u8]]) -> Read {
    let (mut buffer, mut data) = (BytesMut::new(), Vec::new());
    let mut pieces = pieces.iter();
    loop {
        match decoder.step(&mut buffer)? {
            Step::Data(count) => {
                assert!(count > 0, "a step without progress");
                data.extend_from_slice(&buffer[..count]);
                decoder.consume(&mut buffer, count);
            }
            Step::Pending => match pieces.next() {
                Some(piece) => buffer.extend_from_slice(piece),
                None => decoder.at_eof()?,
            },
            Step::End => {
                let rest = pieces.fold(buffer.to_vec(), |rest, piece| [&rest, *piece].concat());
                return Ok((data, rest));
            }
        }
    }
}

/// Reads a head from pieces. Returns its bytes and the rest.
fn read_head(pieces: &[&[u8]]) -> Taken {
    let (mut buffer, mut scanned) = (BytesMut::new(), 0);
    let mut pieces = pieces.iter();
    loop {
        if let Some(head) = take_head(&mut buffer, &mut scanned, LIMITS)? {
            let rest = pieces.fold(buffer.to_vec(), |rest, piece| [&rest, *piece].concat());
            return Ok(Some((head.to_vec(), rest)));
        }
        match pieces.next() {
            Some(piece) => buffer.extend_from_slice(piece),
            None => return Ok(None),
        }
    }
}

/// Inputs that are often nearly valid.
fn nearly(alphabet: &'static [&'static str]) -> impl Strategy<Value = Vec<u8>> {
    let pieces = prop::collection::vec(prop::sample::select(alphabet), 0..24);
    pieces.prop_map(|pieces| pieces.concat().into_bytes())
}

const CHUNKS: &[&str] = &[
    "0",
    "1",
    "3",
    "a",
    "\r\n",
    "\r\n",
    "\r\n",
    "\n",
    "\r",
    "abc",
    "x",
    ";e=1",
    "0\r\n\r\n",
    "1\r\na\r\n",
    "x-sum: 1\r\n",
    " ",
];

const HEADS: &[&str] = &[
    "GET / HTTP/1.1\r\n",
    "host: a\r\n",
    "\r\n",
    "\r\n",
    "\n",
    "\r",
    "x: y",
    " ",
    ":",
    "\0",
    "transfer-encoding: chunked\r\n",
    "content-length: 3\r\n",
    "é",
];

fn cut(input: &[u8], at: usize) -> [&[u8]; 2] {
    let (first, second) = input.split_at(at.min(input.len()));
    [first, second]
}

proptest! {
    #[test]
    fn bodies_decode_the_same_at_every_split(input in nearly(CHUNKS), at in 0_usize..64) {
        for framing in [Framing::Chunked, Framing::Length(7), Framing::UntilClose] {
            let whole = read_body(framing, &[&input]);
            prop_assert_eq!(&read_body(framing, &cut(&input, at)), &whole);
            let bytes: Vec<&[u8]> = input.chunks(1).collect();
            prop_assert_eq!(&read_body(framing, &bytes), &whole);
        }
    }

    #[test]
    fn a_lenient_decoder_agrees_with_the_strict_one_and_with_itself(input in nearly(CHUNKS)) {
        let lenient = |pieces: &[&[u8]]| read_by(BodyDecoder::lenient(Framing::Chunked), pieces);
        let whole = lenient(&[&input]);
        prop_assert_eq!(&lenient(&input.chunks(1).collect::<Vec<_>>()), &whole);
        let strict = read_body(Framing::Chunked, &[&input]);
        prop_assert!(strict.is_err() || strict == whole);
    }

    #[test]
    fn heads_parse_the_same_at_every_split(input in nearly(HEADS), at in 0_usize..64) {
        let whole = read_head(&[&input]);
        // An endless head may be rejected for its size or its line end, whichever comes first.
        let same = |other: Taken| other == whole || (other.is_err() && whole.is_err());
        prop_assert!(same(read_head(&cut(&input, at))));
        prop_assert!(same(read_head(&input.chunks(1).collect::<Vec<_>>())));
    }

    #[test]
    fn accepted_request_has_unambiguous_framing(input in nearly(HEADS)) {
        let mut buffer = BytesMut::from(&input[..]);
        let Ok(Some(bytes)) = take_head(&mut buffer, &mut 0, LIMITS) else { return Ok(()) };
        let mut head = RequestHead::default();
        if parse_request(&bytes, &mut head).is_err() {
            return Ok(());
        }
        let Ok(framing) = request_framing(&head) else { return Ok(()) };
        let text = String::from_utf8_lossy(&bytes);
        let lines = |name: &str| text.lines().filter(|line| line.starts_with(name)).count();
        let (coded, sized) = (lines("transfer-encoding"), lines("content-length"));
        prop_assert!(coded + sized <= 1, "{text:?} was read as {framing:?}");
        prop_assert!(!text.replace("\r\n", "").contains(['\r', '\n', '\0']));
    }

    #[test]
    fn arbitrary_bytes_never_panic(input in prop::collection::vec(any::<u8>(), 0..600)) {
        let _ = read_body(Framing::Chunked, &[&input]);
        if let Ok(Some((head, _))) = read_head(&[&input]) {
            let _ = parse_request(&head, &mut RequestHead::default());
            let _ = parse_response(&head, FIELDS_MAX, &mut ResponseHead::default());
        }
    }
}
