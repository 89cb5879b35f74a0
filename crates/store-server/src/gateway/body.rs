//! The JSON objects in the body of a request.
//!
//! Owns the limits on size and time, and where one object of a stream ends and the next begins.
//! Never looks into an object.

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use store_api::errors;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, header};

use crate::limits::{JSON_BODY_TIMEOUT, JSON_BYTES_MAX};

/// The whole body, which is one object or nothing.
///
/// # Errors
/// When it is too large, late, or breaks off.
pub(super) async fn read_all(headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
    let declared = headers.get(header::CONTENT_LENGTH);
    let declared = declared.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    if declared.is_some_and(|length| length > JSON_BYTES_MAX) {
        return Err(errors::request_too_large());
    }
    match timeout(
        JSON_BODY_TIMEOUT,
        Limited::new(body, JSON_BYTES_MAX).collect(),
    )
    .await
    {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(errors::request_too_large()),
        Ok(Err(error)) => Err(interrupted(&*error)),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "skein: the body did not arrive within {} s",
            JSON_BODY_TIMEOUT.as_secs()
        ))),
    }
}

fn interrupted(error: &(dyn std::error::Error + Send + Sync)) -> Status {
    Status::cancelled(format!("skein: the body broke off: {error}"))
}

/// The objects of a body, one after the other, as they arrive.
pub(super) struct ObjectStream {
    body: Body,
    buffer: BytesMut,
    splitter: ObjectSplitter,
}

impl ObjectStream {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            splitter: ObjectSplitter::default(),
        }
    }

    /// Waits for the next object; `None` once the client has sent its last.
    ///
    /// # Errors
    /// When what arrives is no object, is too large, or breaks off.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let object = self.splitter.next(&mut self.buffer)?;
            if object.as_ref().map_or(self.buffer.len(), Bytes::len) > JSON_BYTES_MAX {
                return Err(errors::request_too_large());
            }
            if object.is_some() {
                return Ok(object);
            }
            let Some(frame) = self.body.frame().await else {
                return match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(Status::invalid_argument(
                        "skein: the body ends within a JSON object",
                    )),
                };
            };
            let frame = frame.map_err(|error| interrupted(&error))?;
            if let Ok(data) = frame.into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}

/// How far an object was looked at.
#[derive(Debug, Default)]
pub(super) struct ObjectSplitter {
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl ObjectSplitter {
    /// Cuts off the first object, if all of it has arrived.
    pub(super) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
        if self.scanned == 0 {
            let space = buffer.iter().take_while(|byte| byte.is_ascii_whitespace());
            let space = space.count();
            drop(buffer.split_to(space));
            if let Some(&first) = buffer.first().filter(|&&first| first != b'{') {
                return Err(Status::invalid_argument(format!(
                    "skein: a JSON object begins with `{{`, not with `{}`",
                    first.escape_ascii()
                )));
            }
        }
        while let Some(&byte) = buffer.get(self.scanned) {
            self.scanned += 1;
            if self.scan(byte) {
                let object = buffer.split_to(self.scanned);
                *self = Self::default();
                return Ok(Some(object.freeze()));
            }
        }
        Ok(None)
    }

    /// Whether the object ends with this byte.
    fn scan(&mut self, byte: u8) -> bool {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return false;
        }
        match byte {
            b'"' => self.in_string = true,
            b'{' => self.depth += 1,
            b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    fn body(text: &'static [u8], chunk: usize) -> Body {
        let chunks = text
            .chunks(chunk)
            .map(|chunk| Ok::<_, std::convert::Infallible>(Frame::data(Bytes::from_static(chunk))));
        Body::new(StreamBody::new(futures_util::stream::iter(chunks)))
    }

    async fn all(text: &'static [u8], chunk: usize) -> (Vec<String>, Option<Status>) {
        let (mut objects, mut found) = (ObjectStream::new(body(text, chunk)), Vec::new());
        loop {
            match objects.next().await {
                Ok(Some(object)) => found.push(String::from_utf8_lossy(&object).into_owned()),
                Ok(None) => return (found, None),
                Err(status) => return (found, Some(status)),
            }
        }
    }

    #[tokio::test]
    async fn objects_are_found_however_they_are_cut() {
        let text = br#" {"a":{"b":"}\"{"}}{}
            {"c":["\\"]} "#;
        for chunk in [1, 2, 7, 1000] {
            let (found, error) = all(text, chunk).await;
            assert_eq!(found, [r#"{"a":{"b":"}\"{"}}"#, "{}", r#"{"c":["\\"]}"#]);
            assert!(error.is_none(), "by {chunk}: {error:?}");
        }
        assert!(all(b" \n", 1).await.0.is_empty());
    }

    #[tokio::test]
    async fn what_is_no_object_is_named_after_those_before_it() {
        let cases: [(&[u8], &str); 4] = [
            (b"{} x", "a JSON object begins with `{`, not with `x`"),
            (b"{}\n\x16\x03", "not with `\\x16`"),
            (b"{}[{}]", "not with `[`"),
            (b"{} {\"a\":", "the body ends within a JSON object"),
        ];
        for (text, expected) in cases {
            for chunk in [1, 1000] {
                let (found, error) = all(text, chunk).await;
                assert_eq!(found, ["{}"]);
                let error = error.expect("a fault");
                assert!(error.message().contains(expected), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn an_endless_object_ends_at_the_limit() {
        let endless = futures_util::stream::repeat_with(|| {
            Ok::<_, std::convert::Infallible>(Frame::data(Bytes::from_static(&[b'{'; 65_536])))
        });
        let mut objects = ObjectStream::new(Body::new(StreamBody::new(endless)));
        let error = objects.next().await.unwrap_err();
        assert_eq!(error.message(), errors::request_too_large().message());
        assert!(objects.buffer.len() <= JSON_BYTES_MAX + 65_536);
    }
}
