//! Encodes Envoy's JSON form as protobuf, and collects the resources that a message names.
//!
//! prost-reflect's own encoder writes maps in a random order. This one is deterministic, because a
//! resource's version is the hash of its bytes, and Envoy drains a listener whose bytes change.

use std::sync::{Arc, LazyLock};

use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::resource::{Reference, Resource, ResourceType};

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(&include_bytes!("generated/descriptors.bin")[..])
        .expect("the generated descriptors are valid")
});

/// The JSON does not fit the message: a bug in a translation.
#[derive(Debug, thiserror::Error)]
#[error("cannot encode {0}; please report this as a bug")]
pub(crate) struct EncodeError(String);

/// Some fields of a message. Protobuf merges concatenated parts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Encoded {
    bytes: Vec<u8>,
    references: Vec<Reference>,
}

impl Encoded {
    pub(crate) fn new(kind: ResourceType, fields: &Value) -> Result<Self, EncodeError> {
        let mut references = Vec::new();
        let mut encoder = Encoder {
            references: &mut references,
        };
        let bytes = encoder.message(&descriptor(kind.type_url())?, fields)?;
        Ok(Self { bytes, references })
    }

    pub(crate) fn append(&mut self, other: &Self) {
        self.bytes.extend_from_slice(&other.bytes);
        self.references.extend_from_slice(&other.references);
    }

    pub(crate) fn into_resource(self, kind: ResourceType, name: &str) -> Resource {
        Resource::new(kind, name, self.bytes.into(), self.references)
    }
}

/// Encodes a whole resource.
pub(crate) fn encode(kind: ResourceType, json: &Value) -> Result<Resource, EncodeError> {
    let name = match kind {
        ResourceType::Endpoints => &json["cluster_name"],
        _ => &json["name"],
    };
    Ok(Encoded::new(kind, json)?.into_resource(kind, name.as_str().unwrap_or_default()))
}

/// Whether Envoy's `StatusCode` enum has this HTTP status.
pub(crate) fn is_known_status(status: u16) -> bool {
    let codes = DESCRIPTORS.get_enum_by_name("envoy.type.v3.StatusCode");
    codes.is_some_and(|codes| codes.get_value(status.into()).is_some())
}

fn descriptor(type_url: &str) -> Result<MessageDescriptor, EncodeError> {
    let name = type_url.rsplit('/').next().unwrap_or_default();
    let found = DESCRIPTORS.get_message_by_name(name);
    found.ok_or_else(|| EncodeError(format!("the unknown type {name}")))
}

/// The type of the resource that a string field names, if it names one.
fn referenced_type(field: &FieldDescriptor) -> Option<ResourceType> {
    match (field.parent_message().name(), field.name()) {
        ("RouteAction" | "RequestMirrorPolicy" | "TcpProxy" | "Route" | "HttpUri", "cluster")
        | ("ClusterWeight", "name")
        | ("EnvoyGrpc", "cluster_name")
        | ("ZipkinConfig", "collector_cluster") => Some(ResourceType::Cluster),
        ("EdsClusterConfig", "service_name") => Some(ResourceType::Endpoints),
        ("SdsSecretConfig", "name") => Some(ResourceType::Secret),
        ("Rds", "route_config_name") => Some(ResourceType::Route),
        _ => None,
    }
}

struct Encoder<'a> {
    references: &'a mut Vec<Reference>,
}

impl Encoder<'_> {
    fn message(&mut self, kind: &MessageDescriptor, json: &Value) -> Result<Vec<u8>, EncodeError> {
        let invalid = || EncodeError(format!("a value as {}", kind.full_name()));
        if kind.package_name() != "google.protobuf" || kind.is_map_entry() {
            return self.fields(kind, json.as_object().ok_or_else(invalid)?);
        }
        // The well-known types have JSON forms of their own.
        let plain = match (kind.name(), json) {
            ("Any", Value::Object(fields)) => return self.any(fields),
            ("Duration", Value::String(text)) => duration_fields(text).ok_or_else(invalid)?,
            ("Empty", _) => json!({}),
            ("Struct", _) => json!({"fields": json}),
            ("Value", Value::String(_)) => json!({"string_value": json}),
            ("Value", Value::Object(_)) => json!({"struct_value": json}),
            _ => json!({"value": json}),
        };
        self.fields(kind, plain.as_object().ok_or_else(invalid)?)
    }

    fn any(&mut self, fields: &Map<String, Value>) -> Result<Vec<u8>, EncodeError> {
        let mut out = Vec::new();
        if let Some(url) = fields.get("@type").and_then(Value::as_str) {
            put_bytes(1, url.as_bytes(), &mut out);
            put_bytes(2, &self.fields(&descriptor(url)?, fields)?, &mut out);
        }
        Ok(out)
    }

    fn fields(
        &mut self,
        kind: &MessageDescriptor,
        fields: &Map<String, Value>,
    ) -> Result<Vec<u8>, EncodeError> {
        let mut out = Vec::new();
        for (name, value) in fields.iter().filter(|(name, _)| *name != "@type") {
            let unknown = || EncodeError(format!("the unknown field {}.{name}", kind.full_name()));
            let field = kind.get_field_by_name(name).ok_or_else(unknown)?;
            match value {
                Value::Null => {}
                Value::Object(entries) if field.is_map() => {
                    for (key, value) in entries {
                        self.value(&field, &json!({"key": key, "value": value}), &mut out)?;
                    }
                }
                Value::Array(items) if field.is_list() => {
                    for item in items.iter().filter(|item| !item.is_null()) {
                        self.value(&field, item, &mut out)?;
                    }
                }
                _ => self.value(&field, value, &mut out)?,
            }
        }
        Ok(out)
    }

    fn value(
        &mut self,
        field: &FieldDescriptor,
        value: &Value,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let invalid = || EncodeError(format!("a value of {}", field.full_name()));
        let integer = match field.kind() {
            Kind::Message(kind) => {
                put_bytes(field.number(), &self.message(&kind, value)?, out);
                return Ok(());
            }
            Kind::String => {
                let text = value.as_str().ok_or_else(invalid)?;
                self.references
                    .extend(referenced_type(field).map(|kind| Reference {
                        kind,
                        name: Arc::from(text),
                    }));
                put_bytes(field.number(), text.as_bytes(), out);
                return Ok(());
            }
            Kind::Double => {
                encode_key(field.number(), WireType::SixtyFourBit, out);
                out.extend(value.as_f64().ok_or_else(invalid)?.to_le_bytes());
                return Ok(());
            }
            Kind::Bool => value.as_bool().map(u64::from),
            Kind::Enum(values) => value.as_u64().or_else(|| {
                let number = values.get_value_by_name(value.as_str()?)?.number();
                u64::try_from(number).ok()
            }),
            Kind::Uint32 | Kind::Int32 | Kind::Uint64 | Kind::Int64 => value.as_u64(),
            _ => None,
        };
        encode_key(field.number(), WireType::Varint, out);
        encode_varint(integer.ok_or_else(invalid)?, out);
        Ok(())
    }
}

fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn duration_fields(text: &str) -> Option<Value> {
    let number = text.strip_suffix('s')?;
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, ""));
    let nanos: u64 = format!("{fraction:0<9}").parse().ok()?;
    Some(json!({"seconds": seconds.parse::<u64>().ok()?, "nanos": nanos}))
}
