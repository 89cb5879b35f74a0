//! The media types of gRPC and gRPC-Web.

use http::HeaderValue;
use http_head::{HeaderList, Token};

const DEFAULT_CODEC: &[u8] = b"+proto";

/// How a body is framed and encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// gRPC itself.
    Native,
    Binary,
    Text,
}

impl Format {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Native => b"application/grpc",
            Self::Binary => b"application/grpc-web",
            Self::Text => b"application/grpc-web-text",
        }
    }
}

/// A media type without its parameters.
pub(super) struct MediaType<'a> {
    pub(super) format: Format,
    /// A suffix such as `+json`, or empty.
    codec: &'a [u8],
}

impl<'a> MediaType<'a> {
    pub(super) fn of(headers: &'a HeaderList) -> Option<Self> {
        Self::parse(headers.get(Token::ContentType)?.as_bytes())
    }

    pub(super) fn parse(value: &'a [u8]) -> Option<Self> {
        let value = value.split(|byte| *byte == b';').next()?.trim_ascii();
        let plus = value.iter().position(|byte| *byte == b'+');
        let (name, codec) = value.split_at(plus.unwrap_or(value.len()));
        let mut formats = [Format::Native, Format::Binary, Format::Text].into_iter();
        let format = formats.find(|format| name.eq_ignore_ascii_case(format.name()))?;
        Some(Self { format, codec })
    }

    /// The `Content-Type` of the same messages in `format`. As in Envoy, the default codec is named
    /// to clients, but not to servers.
    pub(super) fn to_header(&self, format: Format) -> HeaderValue {
        let is_default = self.codec.is_empty() || self.codec.eq_ignore_ascii_case(DEFAULT_CODEC);
        let codec = match (is_default, format) {
            (false, _) => self.codec,
            (true, Format::Native) => b"",
            (true, Format::Binary | Format::Text) => DEFAULT_CODEC,
        };
        let value = HeaderValue::try_from([format.name(), codec].concat());
        value.expect("the codec is part of a header value")
    }
}
