//! JSON calls of any text, for `fuzz/`.
//!
//! Owns the claims about the cutting of a body and the transcoding of a message. Not part of the product.

use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};

use super::body::ObjectSplitter;
use super::routes::{Method, Methods};

/// The objects of a body are the same however it arrives, and a message that is understood says the same
/// when it is told in JSON. The first byte says which method is called.
pub(crate) fn calls(bytes: &[u8]) {
    static METHODS: LazyLock<Vec<Arc<Method>>> = LazyLock::new(|| {
        let methods = Methods::all();
        let mut paths: Vec<_> = methods.paths().collect();
        paths.sort_unstable();
        let found = paths.iter().map(|path| format!("/v3/{path}"));
        found
            .map(|path| methods.find(&path).expect("a path of the table").clone())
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
        let json = method.request.to_json(message).expect("it was written so");
        let message = method.request.to_protobuf(&json).expect("it was told so");
        let again = method.request.to_json(message).expect("it was written so");
        assert_eq!(json, again);
    }
}

/// Those in front of the first fault.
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
