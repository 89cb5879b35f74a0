//! Parses the server name (SNI) and the ALPN protocols out of a TLS ClientHello (RFC 8446, 4.1.2
//! and 5.1; RFC 6066, 3; RFC 7301, 3.1).
//!
//! Any version from SSL 3 on and any other extension is accepted, because the upstream decides what
//! it supports. Ambiguous messages are rejected, so that the upstream cannot see a different name
//! than the proxy routed by. This module does no I/O.

/// The size limit of a ClientHello, including record headers. The same as Envoy's.
pub(crate) const HELLO_BYTES_MAX: usize = 16 * 1024;
const RECORD_HEADER_BYTES: usize = 5;
/// The maximum payload of a record (RFC 8446, 5.1).
const RECORD_BYTES_MAX: usize = 16 * 1024;
const CONTENT_HANDSHAKE: u8 = 22;
const MAJOR_VERSION: u8 = 3;
const MESSAGE_HEADER_BYTES: usize = 4;
const MESSAGE_CLIENT_HELLO: u8 = 1;
const RANDOM_BYTES: usize = 32;
const SESSION_ID_BYTES_MAX: usize = 32;
const EXTENSION_SERVER_NAME: u16 = 0;
const EXTENSION_ALPN: u16 = 16;
const NAME_TYPE_HOST: u8 = 0;
/// The longest DNS name, including a trailing dot.
const NAME_BYTES_MAX: usize = 254;

/// The fields of a ClientHello that routing uses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ClientHello {
    /// Lower case, without a trailing dot.
    pub(crate) server_name: Option<Box<str>>,
    /// The ALPN list in wire format: each name is prefixed by its length.
    alpn: Box<[u8]>,
}

/// Why a ClientHello could not be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ClientHelloError {
    #[error("the connection does not start with a TLS handshake")]
    NotTls,
    #[error("the ClientHello is longer than {HELLO_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the ClientHello is malformed or ambiguous")]
    Malformed,
}

impl ClientHello {
    /// Whether the client offers this ALPN protocol.
    pub(crate) fn offers(&self, protocol: &str) -> bool {
        let mut list = Cursor(&self.alpn);
        while let Some(name) = list.u8_prefixed() {
            if name == protocol.as_bytes() {
                return true;
            }
        }
        false
    }

    fn parse(body: &[u8]) -> Option<Self> {
        let mut body = Cursor(body);
        let [MAJOR_VERSION, _] = body.take(2)? else {
            return None;
        };
        body.take(RANDOM_BYTES)?;
        let session_id = body.u8_prefixed()?;
        let cipher_suites = body.u16_prefixed()?;
        let compressions = body.u8_prefixed()?;
        let is_valid = session_id.len() <= SESSION_ID_BYTES_MAX
            && !cipher_suites.is_empty()
            && cipher_suites.len().is_multiple_of(2)
            && !compressions.is_empty();
        if !is_valid {
            return None;
        }
        let mut hello = Self::default();
        // The oldest versions have no extensions.
        if body.0.is_empty() {
            return Some(hello);
        }
        let mut extensions = Cursor(body.u16_prefixed()?);
        if !body.0.is_empty() {
            return None;
        }
        let mut has_alpn = false;
        while !extensions.0.is_empty() {
            let kind = extensions.read_u16()?;
            let mut data = Cursor(extensions.u16_prefixed()?);
            match kind {
                EXTENSION_SERVER_NAME if hello.server_name.is_none() => {
                    hello.server_name = Some(server_name(&mut data)?);
                }
                EXTENSION_ALPN if !has_alpn => {
                    has_alpn = true;
                    hello.alpn = protocols(&mut data)?.into();
                }
                EXTENSION_SERVER_NAME | EXTENSION_ALPN => return None,
                _ => {}
            }
        }
        Some(hello)
    }
}

/// Parses the server name extension, which must hold exactly one host name.
fn server_name(data: &mut Cursor<'_>) -> Option<Box<str>> {
    let mut list = Cursor(data.u16_prefixed()?);
    let [NAME_TYPE_HOST] = list.take(1)? else {
        return None;
    };
    let name = list.u16_prefixed()?;
    let is_printable = name.iter().all(u8::is_ascii_graphic);
    if !data.0.is_empty() || !list.0.is_empty() || !is_printable || name.len() > NAME_BYTES_MAX {
        return None;
    }
    let name = std::str::from_utf8(name).ok()?;
    let name = name.strip_suffix('.').unwrap_or(name);
    (!name.is_empty()).then(|| name.to_ascii_lowercase().into())
}

/// Validates the ALPN extension and returns its list. No name may be empty or truncated.
fn protocols<'a>(data: &mut Cursor<'a>) -> Option<&'a [u8]> {
    let protocols = data.u16_prefixed()?;
    let mut list = Cursor(protocols);
    while !list.0.is_empty() {
        list.u8_prefixed().filter(|name| !name.is_empty())?;
    }
    (data.0.is_empty() && !protocols.is_empty()).then_some(protocols)
}

/// An incremental ClientHello parser.
#[derive(Debug, Default)]
pub(crate) struct ClientHelloParser {
    /// The concatenated payloads of the complete records so far.
    message: Vec<u8>,
    /// The number of input bytes that those records took.
    consumed: usize,
}

impl ClientHelloParser {
    /// Parses all bytes received so far, including those passed to earlier calls. Returns `None` if
    /// more are needed.
    pub(crate) fn parse(&mut self, bytes: &[u8]) -> Result<Option<ClientHello>, ClientHelloError> {
        loop {
            if let Some(hello) = self.complete_message()? {
                return Ok(Some(hello));
            }
            let record = bytes.get(self.consumed..).unwrap_or_default();
            let is_first = self.consumed == 0;
            match (record.first(), record.get(1)) {
                (Some(&CONTENT_HANDSHAKE), None | Some(&MAJOR_VERSION)) => {}
                (None, _) => return self.need_more(1),
                _ if is_first => return Err(ClientHelloError::NotTls),
                _ => return Err(ClientHelloError::Malformed),
            }
            let Some((header, rest)) = record.split_first_chunk::<RECORD_HEADER_BYTES>() else {
                return self.need_more(RECORD_HEADER_BYTES);
            };
            let [_, _, _, high, low] = *header;
            let length = usize::from(u16::from_be_bytes([high, low]));
            if !(1..=RECORD_BYTES_MAX).contains(&length) {
                return Err(ClientHelloError::Malformed);
            }
            let incomplete = self.need_more(RECORD_HEADER_BYTES + length)?;
            let Some(payload) = rest.get(..length) else {
                return Ok(incomplete);
            };
            self.message.extend_from_slice(payload);
            self.consumed += RECORD_HEADER_BYTES + length;
        }
    }

    /// Parses the message if it is complete.
    fn complete_message(&self) -> Result<Option<ClientHello>, ClientHelloError> {
        let Some((header, body)) = self.message.split_first_chunk::<MESSAGE_HEADER_BYTES>() else {
            return Ok(None);
        };
        let [kind, high, middle, low] = *header;
        if kind != MESSAGE_CLIENT_HELLO {
            return Err(ClientHelloError::Malformed);
        }
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > HELLO_BYTES_MAX {
            return Err(ClientHelloError::TooLarge);
        }
        match body.len() {
            have if have < length => Ok(None),
            // Nothing may follow in the same record, because the server has to respond first.
            have if have > length => Err(ClientHelloError::Malformed),
            _ => ClientHello::parse(body)
                .map(Some)
                .ok_or(ClientHelloError::Malformed),
        }
    }

    /// Asks for `bytes` more bytes, unless that would exceed the size limit.
    fn need_more(&self, bytes: usize) -> Result<Option<ClientHello>, ClientHelloError> {
        match self.consumed + bytes > HELLO_BYTES_MAX {
            true => Err(ClientHelloError::TooLarge),
            false => Ok(None),
        }
    }
}

/// The unparsed rest of a buffer.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_u16(&mut self) -> Option<u16> {
        let (number, rest) = self.0.split_first_chunk::<2>()?;
        self.0 = rest;
        Some(u16::from_be_bytes(*number))
    }

    /// Reads a vector with a one-byte length prefix.
    fn u8_prefixed(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first()?;
        self.0 = rest;
        self.take(usize::from(*length))
    }

    /// Reads a vector with a two-byte length prefix.
    fn u16_prefixed(&mut self) -> Option<&'a [u8]> {
        let length = self.read_u16()?;
        self.take(usize::from(length))
    }
}

#[cfg(test)]
mod tests;
