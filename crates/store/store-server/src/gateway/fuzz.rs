//! The fuzz target for JSON requests: body splitting and transcoding.

use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};

use super::body::ObjectSplitter;
use super::routes::{Method, Methods};

/// Splitting a body does not depend on the chunk size, and a valid message survives a round trip
/// through JSON. The first byte selects the method.
pub(crate) fn calls(bytes: &[u8]) {
    static METHODS: LazyLock<Vec<Arc<Method>>> = LazyLock::new(|| {
        let methods = Methods::all();
        let mut paths: Vec<_> = methods.paths().collect();
        paths.sort_unstable();
        let found = paths.iter().map(|path| format!("/v3/{path}"));
        found
            .map(|path| {
                methods
                    .find(&path)
                    .expect("the path is in the route table")
                    .clone()
            })
            .collect()
    });
    let Some((&method, body)) = bytes.split_first() else {
        return;
    };
    let method = &METHODS[usize::from(method) % METHODS.len()];
    let objects = objects(body, body.len().max(1));
    assert_eq!(objects, self::objects(body, 3));
    for object in objects {
        let Ok(message) = method.request.to_protobuf(&object) else {
            continue;
        };
        let json = method
            .request
            .to_json(message)
            .expect("the message was just encoded");
        let message = method
            .request
            .to_protobuf(&json)
            .expect("the JSON was just generated");
        let again = method
            .request
            .to_json(message)
            .expect("the message was just encoded");
        assert_eq!(json, again);
    }
}

/// The objects before the first error.
fn objects(body: &[u8], chunk: usize) -> Vec<Bytes> {
    let (mut splitter, mut buffer, mut found) =
        (ObjectSplitter::default(), BytesMut::new(), Vec::new());
    for chunk in body.chunks(chunk) {
        buffer.extend_from_slice(chunk);
        loop {
            match splitter.next(&mut buffer) {
                Ok(Some(object)) => found.push(object),
                Ok(None) => break,
                Err(_) => return found,
            }
        }
    }
    found
}
