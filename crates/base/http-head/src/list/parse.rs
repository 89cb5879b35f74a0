//! Parses the field lines of HTTP/1 (RFC 9112, 5).

use std::ops::Range;

use super::HeaderList;
use crate::field::Entry;
use crate::lines::{LineEnds, ParseError, line_end};
use crate::name::{Name, NameClass};
use crate::scan::find_colon;
use crate::token::{BLOCK_BYTES, recognize};

/// Capacity for the fields that a proxy adds.
const SPARE_BYTES: usize = 64;

/// The lower-case form of each byte of a token (RFC 9110, 5.6.2), and 0 for the others.
static NAME_BYTES: [u8; 256] = {
    let (mut bytes, mut byte) = ([0; _], 0_u8);
    while byte.is_ascii() {
        if byte.is_ascii_alphanumeric()
            || matches!(byte, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~')
        {
            bytes[byte as usize] = byte.to_ascii_lowercase();
        }
        byte += 1;
    }
    bytes
};

impl HeaderList {
    /// Replaces the contents with the fields at the start of `input`, and returns their length with the
    /// empty line. After an error, which may also mean that they are incomplete, the list is empty.
    pub fn parse(
        &mut self,
        input: &[u8],
        ends: LineEnds,
        fields_max: usize,
    ) -> Result<usize, ParseError> {
        self.clear();
        // Offsets have 32 bits, and an irregular line is stored twice.
        let input = &input[..input.len().min(1 << 30)];
        let parsed = self.find_lines(input, ends, fields_max).and_then(|length| {
            self.buffer.reserve(length + BLOCK_BYTES + SPARE_BYTES);
            self.buffer.extend_from_slice(&input[..length]);
            self.buffer.extend_from_slice(&[0; BLOCK_BYTES]);
            self.split_lines(input).ok_or(ParseError::Name)?;
            // Unless a line was rewritten, added fields continue the run of the received ones.
            if self.buffer.len() == length + BLOCK_BYTES {
                self.buffer
                    .truncate(self.entries.last().map_or(0, |last| last.line().end));
            }
            Ok(length)
        });
        parsed.inspect_err(|_| self.clear())
    }

    /// Adds an entry with only the offsets for each line, and checks it for control characters.
    #[inline(never)]
    fn find_lines(
        &mut self,
        input: &[u8],
        ends: LineEnds,
        fields_max: usize,
    ) -> Result<usize, ParseError> {
        let mut start = 0;
        self.entries.reserve(16);
        loop {
            let (end, next) =
                line_end(input, start, ends).ok_or_else(|| locate_control(&input[start..]))?;
            if end == start {
                return Ok(next);
            }
            if self.entries.len() == fields_max {
                return Err(ParseError::TooManyFields);
            }
            self.entries.push(Entry {
                start: start as u32,
                end: next as u32,
                name_len: 0,
                token: None,
                flags: 0,
            });
            start = next;
        }
    }

    /// Completes the entries. `None` if a name is invalid.
    #[inline(always)]
    fn split_lines(&mut self, input: &[u8]) -> Option<()> {
        let mut names = self.names;
        for entry in &mut self.entries {
            let line = entry.line();
            let block = self.buffer[line.start..].first_chunk_mut::<BLOCK_BYTES>()?;
            let colon = find_colon(block).filter(|at| line.start + at < line.end);
            let (name_len, class) = match colon.and_then(|at| Some((at, recognize(block, at)?))) {
                Some((at, token)) => (at, NameClass::of(&token)),
                None => lower_name(&mut self.buffer[line.clone()])?,
            };
            let rest = &input[line.start + name_len + 1..line.end];
            if !matches!(rest, [b' ', b'!'..=0xff, ..])
                || !matches!(rest, [.., b'!'..=0xff, b'\r', _])
            {
                let line = rewrite(&mut self.buffer, line.start..line.start + name_len, rest);
                (entry.start, entry.end) = (line.start as u32, line.end as u32);
            }
            (entry.name_len, entry.token) = (name_len as u16, class.token);
            names.add(class);
        }
        self.names = names;
        Some(())
    }
}

/// Makes the name of a line lower case, and returns its length. `None` if it is invalid.
#[inline(never)]
fn lower_name(line: &mut [u8]) -> Option<(usize, NameClass)> {
    let mut len = 0;
    while let lower @ 1.. = NAME_BYTES[usize::from(*line.get(len)?)] {
        line[len] = lower;
        len += 1;
    }
    (line[len] == b':' && (1..=Name::BYTES_MAX).contains(&len))
        .then(|| (len, NameClass::of(&line[..len])))
}

/// Appends the regular form of a line that has other white space or a bare LF.
#[cold]
fn rewrite(buffer: &mut Vec<u8>, name: Range<usize>, rest: &[u8]) -> Range<usize> {
    let start = buffer.len();
    buffer.extend_from_within(name);
    for part in [b": ", rest.trim_ascii(), b"\r\n"] {
        buffer.extend_from_slice(part);
    }
    start..buffer.len()
}

/// The part of a line in which its control character is.
#[cold]
fn locate_control(line: &[u8]) -> ParseError {
    match line
        .iter()
        .find(|byte| NAME_BYTES[usize::from(**byte)] == 0)
    {
        Some(b':') => ParseError::Value,
        _ => ParseError::Name,
    }
}
