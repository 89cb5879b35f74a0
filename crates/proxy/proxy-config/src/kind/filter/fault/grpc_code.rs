//! gRPC's error codes, by number or by name.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::value::ValueError;

/// The name of each code from 1, and its HTTP status according to `google.rpc.Code`.
const CODES: [(&str, u16); 16] = [
    ("CANCELLED", 499),
    ("UNKNOWN", 500),
    ("INVALID_ARGUMENT", 400),
    ("DEADLINE_EXCEEDED", 504),
    ("NOT_FOUND", 404),
    ("ALREADY_EXISTS", 409),
    ("PERMISSION_DENIED", 403),
    ("RESOURCE_EXHAUSTED", 429),
    ("FAILED_PRECONDITION", 400),
    ("ABORTED", 409),
    ("OUT_OF_RANGE", 400),
    ("UNIMPLEMENTED", 501),
    ("INTERNAL", 500),
    ("UNAVAILABLE", 503),
    ("DATA_LOSS", 500),
    ("UNAUTHENTICATED", 401),
];

/// A gRPC status code other than OK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrpcCode(u16);

impl GrpcCode {
    /// The value of `grpc-status`.
    pub fn number(self) -> u16 {
        self.0
    }

    pub(super) fn http_status(self) -> u16 {
        CODES[usize::from(self.0) - 1].1
    }
}

impl FromStr for GrpcCode {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let fold = |name: &str| name.replace(['-', '_'], "").to_ascii_uppercase();
        let (number, name) = (text.parse().ok(), fold(text));
        let mut codes = (1u16..).zip(CODES);
        let found = codes.find(|(code, (known, _))| number == Some(*code) || name == fold(known));
        found.map(|(code, _)| Self(code)).ok_or_else(|| {
            ValueError::new(format!(
                "{text:?} is not a gRPC error code; write 1 to 16, or a name such as UNAVAILABLE"
            ))
        })
    }
}

impl fmt::Display for GrpcCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(CODES[usize::from(self.0) - 1].0)
    }
}

impl Serialize for GrpcCode {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for GrpcCode {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input)?
            .parse()
            .map_err(D::Error::custom)
    }
}

impl JsonSchema for GrpcCode {
    fn schema_name() -> Cow<'static, str> {
        "GrpcCode".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": ["string", "integer"], "minimum": 1, "maximum": CODES.len(),
            "description": "A gRPC error code, as a number (`14`) or a name (`UNAVAILABLE`).",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_numbers_and_names() {
        for text in [
            "4",
            "DEADLINE_EXCEEDED",
            "deadline-exceeded",
            "DeadlineExceeded",
        ] {
            let code: GrpcCode = text.parse().unwrap();
            assert_eq!((code.number(), code.http_status()), (4, 504));
            assert_eq!(code.to_string(), "DEADLINE_EXCEEDED");
        }
        for text in ["0", "OK", "17", "503", ""] {
            assert!(text.parse::<GrpcCode>().is_err(), "{text}");
        }
    }
}
