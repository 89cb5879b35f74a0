//! Reads JSON request bodies within the size and time limits, and splits a streamed body into
//! objects without parsing them.

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use store_api::errors;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, header};

use crate::limits::{JSON_BODY_TIMEOUT, JSON_BYTES_MAX};

/// Reads the whole body, which is one object or empty.
///
/// # Errors
/// The body is too large, times out or is interrupted.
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
    Status::cancelled(format!("skein: the request body was interrupted: {error}"))
}

/// The JSON objects of a streamed body.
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

    /// Waits for the next object; `None` at the end of the body.
    ///
    /// # Errors
    /// The input is not a JSON object, is too large or is interrupted.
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
                        "skein: the body ends inside a JSON object",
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

/// Finds the end of a JSON object incrementally.
#[derive(Debug, Default)]
pub(super) struct ObjectSplitter {
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl ObjectSplitter {
    /// Splits off the first object, once it is complete.
    pub(super) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
        if self.scanned == 0 {
            let space = buffer.iter().take_while(|byte| byte.is_ascii_whitespace());
            let space = space.count();
            drop(buffer.split_to(space));
            if let Some(&first) = buffer.first().filter(|&&first| first != b'{') {
                return Err(Status::invalid_argument(format!(
                    "skein: expected `{{` at the start of a JSON object, found `{}`",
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

    /// Scans one byte and returns whether it ends the object.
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
    async fn splits_objects_at_any_chunk_size() {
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
    async fn reports_invalid_input_after_the_valid_objects() {
        let cases: [(&[u8], &str); 4] = [
            (
                b"{} x",
                "expected `{` at the start of a JSON object, found `x`",
            ),
            (b"{}\n\x16\x03", "found `\\x16`"),
            (b"{}[{}]", "found `[`"),
            (b"{} {\"a\":", "the body ends inside a JSON object"),
        ];
        for (text, expected) in cases {
            for chunk in [1, 1000] {
                let (found, error) = all(text, chunk).await;
                assert_eq!(found, ["{}"]);
                let error = error.expect("an error");
                assert!(error.message().contains(expected), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn an_endless_object_fails_at_the_size_limit() {
        let endless = futures_util::stream::repeat_with(|| {
            Ok::<_, std::convert::Infallible>(Frame::data(Bytes::from_static(&[b'{'; 65_536])))
        });
        let mut objects = ObjectStream::new(Body::new(StreamBody::new(endless)));
        let error = objects.next().await.unwrap_err();
        assert_eq!(error.message(), errors::request_too_large().message());
        assert!(objects.buffer.len() <= JSON_BYTES_MAX + 65_536);
    }
}
