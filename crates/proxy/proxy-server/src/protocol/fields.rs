//! The destination of header fields: HTTP/1 lines, an HTTP/2 header block, or a list.
//!
//! Code that decides which fields to send is written once, against this trait.

use http::HeaderName;
use http_head::{Field, HeaderList, Key, Token, Value};
use http2_proto::FieldWriter;

use super::message::Framing;

/// A header section that is being built.
pub(crate) trait FieldSink {
    /// Adds the fields that are wanted, unchanged.
    fn forward<'a>(&mut self, fields: &'a HeaderList, is_wanted: impl FnMut(Field<'a>) -> bool);

    /// Adds a field that the proxy generates.
    fn add(&mut self, name: impl Key, value: &[u8]);

    /// Adds the field that announces the framing of the body. Only HTTP/1 has chunks.
    #[inline(always)]
    fn add_framing(&mut self, framing: Framing) {
        if let Framing::Length(length) = framing {
            add_length(self, length);
        }
    }
}

fn add_length(out: &mut (impl FieldSink + ?Sized), length: u64) {
    out.add(
        Token::ContentLength,
        itoa::Buffer::new().format(length).as_bytes(),
    );
}

impl FieldSink for Vec<u8> {
    #[inline]
    fn forward<'a>(&mut self, fields: &'a HeaderList, is_wanted: impl FnMut(Field<'a>) -> bool) {
        fields.write_lines(self, is_wanted);
    }

    #[inline(always)]
    fn add(&mut self, name: impl Key, value: &[u8]) {
        self.extend_from_slice(name.name_bytes());
        self.extend_from_slice(b": ");
        self.extend_from_slice(value);
        self.extend_from_slice(b"\r\n");
    }

    fn add_framing(&mut self, framing: Framing) {
        match framing {
            Framing::Length(length) => add_length(self, length),
            Framing::Chunked => self.extend_from_slice(b"transfer-encoding: chunked\r\n"),
            Framing::Empty | Framing::UntilClose => {}
        }
    }
}

impl FieldSink for FieldWriter<'_> {
    #[inline]
    fn forward<'a>(
        &mut self,
        fields: &'a HeaderList,
        mut is_wanted: impl FnMut(Field<'a>) -> bool,
    ) {
        for field in fields.fields() {
            if is_wanted(field) {
                FieldWriter::forward(self, field.name(), field.value());
            }
        }
    }

    #[inline(always)]
    fn add(&mut self, name: impl Key, value: &[u8]) {
        FieldWriter::add(self, name, value);
    }
}

impl FieldSink for HeaderList {
    fn forward<'a>(&mut self, fields: &'a Self, mut is_wanted: impl FnMut(Field<'a>) -> bool) {
        for field in fields.fields().filter(|field| is_wanted(*field)) {
            self.append(field.name(), field.value());
        }
    }

    fn add(&mut self, name: impl Key, value: &[u8]) {
        // Names and values are either generated or validated with the config.
        if let (Ok(name), Some(value)) =
            (HeaderName::from_bytes(name.name_bytes()), Value::new(value))
        {
            self.append(name, value);
        }
    }
}
