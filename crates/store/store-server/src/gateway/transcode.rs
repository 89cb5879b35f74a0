//! Transcodes messages between JSON and protobuf, driven by their descriptors.
//!
//! It uses etcd's options for the JSON mapping: field names as in the `.proto` files (either
//! spelling is accepted), default values omitted, and unknown fields ignored.

use bytes::Bytes;
use lifecycle::block_in_place;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::Status;

use crate::limits::JSON_OFFLOAD_BYTES;

const READ: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const WRITE: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// Transcodes one message type.
#[derive(Debug, Clone)]
pub(super) struct Transcoder(MessageDescriptor);

impl Transcoder {
    pub(super) fn new(descriptor: MessageDescriptor) -> Self {
        Self(descriptor)
    }

    /// Encodes the message that `json` describes.
    ///
    /// # Errors
    /// `InvalidArgument`, with the position of the error.
    pub(super) fn to_protobuf(&self, json: &[u8]) -> Result<Bytes, Status> {
        offload_if_large(json.len(), || self.encode(json))
    }

    /// Renders an encoded message as JSON.
    ///
    /// # Errors
    /// `Internal` if the bytes are not a message of this type.
    pub(super) fn to_json(&self, message: Bytes) -> Result<Vec<u8>, Status> {
        offload_if_large(message.len(), || self.decode(message))
    }

    fn encode(&self, json: &[u8]) -> Result<Bytes, Status> {
        // An empty body is an empty message.
        if json.trim_ascii().is_empty() {
            return Ok(Bytes::new());
        }
        let mut reader = serde_json::Deserializer::from_slice(json);
        let message = DynamicMessage::deserialize_with_options(self.0.clone(), &mut reader, &READ)
            .and_then(|message| reader.end().map(|()| message))
            .map_err(|error| {
                let name = self.0.name();
                // The most common mistake is a key or value that is not base64.
                let hint = if error.is_data() {
                    "; bytes, such as keys, are base64"
                } else {
                    ""
                };
                Status::invalid_argument(format!("skein: invalid JSON for {name}: {error}{hint}"))
            })?;
        Ok(message.encode_to_vec().into())
    }

    fn decode(&self, message: Bytes) -> Result<Vec<u8>, Status> {
        let failed = |error: String| {
            let name = self.0.name();
            Status::internal(format!("skein: failed to encode {name} as JSON: {error}"))
        };
        // Base64 is a third longer. Growing a large buffer would briefly need several times its
        // size.
        let mut json = Vec::with_capacity(message.len() / 2 * 3);
        let message = DynamicMessage::decode(self.0.clone(), message)
            .map_err(|error| failed(error.to_string()))?;
        let mut writer = serde_json::Serializer::new(&mut json);
        message
            .serialize_with_options(&mut writer, &WRITE)
            .map_err(|error| failed(error.to_string()))?;
        Ok(json)
    }
}

/// Runs `work` off the runtime thread if `bytes` is large, so that other requests are not delayed.
fn offload_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes < JSON_OFFLOAD_BYTES {
        work()
    } else {
        block_in_place(work)
    }
}
