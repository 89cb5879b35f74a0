//! The destination of header fields: HTTP/1 lines, an HTTP/2 header block, or a map.
//!
//! Code that decides which fields to send is written once, against this trait.

use http::{HeaderMap, HeaderName, HeaderValue, header};
use proxy_http2::FieldWriter;
use smallvec::SmallVec;

use super::message::Framing;

/// A header section that is being built.
pub(crate) trait FieldSink {
    /// Adds a received field unchanged.
    fn forward(&mut self, name: &HeaderName, value: &HeaderValue);

    /// Adds a field that the proxy generates.
    fn add(&mut self, name: &str, value: &[u8]);

    /// Adds a comma-separated list: the `received` elements, then `last`.
    fn add_list(&mut self, name: &'static str, received: &[&[u8]], last: &str) {
        let mut value = SmallVec::<[u8; 128]>::new();
        for list in received {
            value.extend_from_slice(list);
            value.extend_from_slice(b", ");
        }
        value.extend_from_slice(last.as_bytes());
        self.add(name, &value);
    }

    /// Adds the field that announces the framing of the body.
    fn add_framing(&mut self, framing: Framing);
}

impl FieldSink for Vec<u8> {
    fn forward(&mut self, name: &HeaderName, value: &HeaderValue) {
        self.add(name.as_str(), value.as_bytes());
    }

    fn add(&mut self, name: &str, value: &[u8]) {
        self.extend_from_slice(name.as_bytes());
        self.extend_from_slice(b": ");
        self.extend_from_slice(value);
        self.extend_from_slice(b"\r\n");
    }

    fn add_list(&mut self, name: &'static str, received: &[&[u8]], last: &str) {
        self.extend_from_slice(name.as_bytes());
        self.extend_from_slice(b": ");
        for list in received {
            self.extend_from_slice(list);
            self.extend_from_slice(b", ");
        }
        self.extend_from_slice(last.as_bytes());
        self.extend_from_slice(b"\r\n");
    }

    fn add_framing(&mut self, framing: Framing) {
        match framing {
            Framing::Length(length) => {
                self.add(
                    "content-length",
                    itoa::Buffer::new().format(length).as_bytes(),
                );
            }
            Framing::Chunked => self.extend_from_slice(b"transfer-encoding: chunked\r\n"),
            Framing::Empty | Framing::UntilClose => {}
        }
    }
}

impl FieldSink for FieldWriter<'_> {
    fn forward(&mut self, name: &HeaderName, value: &HeaderValue) {
        FieldWriter::forward(self, name, value);
    }

    fn add(&mut self, name: &str, value: &[u8]) {
        FieldWriter::add(self, name, value);
    }

    /// HTTP/2 needs no framing field, but a known length is still announced.
    fn add_framing(&mut self, framing: Framing) {
        if let Framing::Length(length) = framing {
            self.add(
                "content-length",
                itoa::Buffer::new().format(length).as_bytes(),
            );
        }
    }
}

impl FieldSink for HeaderMap {
    fn forward(&mut self, name: &HeaderName, value: &HeaderValue) {
        self.append(name, value.clone());
    }

    fn add(&mut self, name: &str, value: &[u8]) {
        // Names and values are either generated or validated with the config.
        if let (Ok(name), Ok(value)) = (
            HeaderName::from_bytes(name.as_bytes()),
            HeaderValue::from_bytes(value),
        ) {
            self.append(name, value);
        }
    }

    fn add_framing(&mut self, framing: Framing) {
        if let Framing::Length(length) = framing {
            self.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
        }
    }
}
