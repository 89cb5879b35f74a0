//! A lenient HTTP/1 message parser, for comparing what each proxy sends.

use std::fmt;
use std::io::Read;

/// A request or a response.
#[derive(Debug, Clone)]
pub(super) struct Message {
    /// The first line.
    pub(super) start: String,
    /// Lower-case names and values, in order.
    pub(super) fields: Vec<(String, String)>,
    pub(super) body: Body,
}

/// A body and its framing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Body {
    pub(super) framing: &'static str,
    pub(super) bytes: Vec<u8>,
    pub(super) trailers: Vec<(String, String)>,
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.framing)?;
        match self.bytes.len() {
            0..=200 => write!(f, "{:?}", String::from_utf8_lossy(&self.bytes))?,
            length => write!(f, "{length} bytes")?,
        }
        if !self.trailers.is_empty() {
            write!(f, " {:?}", self.trailers)?;
        }
        Ok(())
    }
}

/// A start line and headers.
#[derive(Debug, Clone)]
pub(super) struct Head {
    pub(super) start: String,
    pub(super) fields: Vec<(String, String)>,
}

impl Head {
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let mut fields = self.fields.iter();
        fields
            .find(|(field, _)| field == name)
            .map(|(_, value)| &**value)
    }
}

/// Reads a message head; `None` if the input ends first.
pub(super) fn read_head(stream: &mut impl Read, buffer: &mut Vec<u8>) -> Option<Head> {
    let end = loop {
        if let Some(index) = find(buffer, b"\r\n\r\n") {
            break index;
        }
        fill(stream, buffer)?;
    };
    let head: Vec<u8> = buffer.drain(..end + 4).collect();
    let text = text(&head);
    let mut lines = text.split("\r\n").filter(|line| !line.is_empty());
    let start = lines.next().unwrap_or_default().to_owned();
    Some(Head {
        start,
        fields: lines.map(field).collect(),
    })
}

/// Reads the body that `head` announces; `None` if it is truncated. With `to_end`, a body without a
/// length is close-delimited.
pub(super) fn read_body(
    stream: &mut impl Read,
    buffer: &mut Vec<u8>,
    head: &Head,
    to_end: bool,
) -> Option<Body> {
    let mut body = Body::default();
    let coding = head.value("transfer-encoding");
    if coding.is_some_and(|coding| coding.to_ascii_lowercase().ends_with("chunked")) {
        body.framing = "chunked";
        loop {
            let line = read_line(stream, buffer)?;
            let size = line.split(';').next().unwrap_or_default().trim();
            let size = usize::from_str_radix(size, 16).ok()?;
            if size == 0 {
                break;
            }
            body.bytes.extend(read_exact(stream, buffer, size)?);
            read_line(stream, buffer)?;
        }
        loop {
            let line = read_line(stream, buffer)?;
            if line.is_empty() {
                return Some(body);
            }
            body.trailers.push(field(&line));
        }
    }
    if let Some(length) = head.value("content-length") {
        body.framing = "length";
        body.bytes = read_exact(stream, buffer, length.parse().ok()?)?;
    } else if to_end {
        body.framing = "to the end";
        while fill(stream, buffer).is_some() {}
        body.bytes = std::mem::take(buffer);
    } else {
        body.framing = "none";
    }
    Some(body)
}

fn read_line(stream: &mut impl Read, buffer: &mut Vec<u8>) -> Option<String> {
    let end = loop {
        if let Some(index) = find(buffer, b"\r\n") {
            break index;
        }
        fill(stream, buffer)?;
    };
    let line: Vec<u8> = buffer.drain(..end + 2).collect();
    Some(text(&line[..end]))
}

fn read_exact(stream: &mut impl Read, buffer: &mut Vec<u8>, count: usize) -> Option<Vec<u8>> {
    while buffer.len() < count {
        fill(stream, buffer)?;
    }
    Some(buffer.drain(..count).collect())
}

/// Reads once; `None` on EOF, an error or a timeout.
fn fill(stream: &mut impl Read, buffer: &mut Vec<u8>) -> Option<()> {
    let mut chunk = [0; 16 * 1024];
    match stream.read(&mut chunk) {
        Ok(0) | Err(_) => None,
        Ok(count) => {
            buffer.extend_from_slice(&chunk[..count]);
            Some(())
        }
    }
}

fn field(line: &str) -> (String, String) {
    let (name, value) = line.split_once(':').unwrap_or((line, ""));
    (name.to_ascii_lowercase(), value.trim().to_owned())
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    bytes.windows(what.len()).position(|window| window == what)
}

/// Decodes as Latin-1, so that no byte is lost.
fn text(bytes: &[u8]) -> String {
    bytes.iter().map(|&byte| char::from(byte)).collect()
}
