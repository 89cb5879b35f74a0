//! Decodes a tree into typed values with serde, and reports the position of every error.
//!
//! After an error, the invalid node is skipped and decoding restarts, so that one run reports
//! everything that is wrong with the input. No value is substituted for a skipped node.

mod access;
mod error;
mod foreign;
mod json;
mod keyword;
mod redirect;
mod scalar;

use std::cell::RefCell;
use std::fmt;

use serde::de::{DeserializeOwned, Deserializer, Expected, Visitor};

use crate::diagnostic::suggest;
use crate::expansion::{ERROR_BYTES_MAX, LIST_IS_FULL};
use crate::tree::{Node, Position, Style, Value};
use access::{Fields, Items};
use error::DecodeError;
pub use json::{TextOrNumber, any_value};
pub use keyword::Keyword;
use scalar::{Scalar, ScalarError};

/// The maximum number of errors reported per document.
const ERRORS_MAX: usize = 64;

/// What is being decoded, which decides the spellings that are accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// A value in the store: only the spellings that every version of Skein reads.
    Stored,
    /// A resource as a person wrote it: every unambiguous spelling.
    Resource,
    /// Any other settings that a person wrote. Errors do not point to fields of resources.
    Settings,
}

/// An error in one field of a document.
#[derive(Debug)]
pub struct FieldError {
    /// The field, such as `routes[2].timeout`.
    pub path: String,
    /// `problem; remedy`.
    pub text: String,
    /// Where the field is in the input.
    pub position: Position,
}

impl FieldError {
    /// What it counts for towards [`ERROR_BYTES_MAX`].
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.path.len() + self.text.len()
    }
}

fn has_capacity(errors: &[FieldError]) -> bool {
    errors.len() < ERRORS_MAX
        && errors.iter().map(FieldError::size).sum::<usize>() < ERROR_BYTES_MAX
}

/// Decodes `node`, or returns all its errors. `common_fields` are valid at the root, but the caller
/// decodes them.
pub fn decode<T: DeserializeOwned>(
    node: &Node,
    common_fields: &'static [&'static str],
    input: Input,
) -> Result<T, Vec<FieldError>> {
    let mut errors = Vec::new();
    while has_capacity(&errors) {
        let unknown = RefCell::new(Vec::new());
        let root = Decoder {
            node,
            step: None,
            unknown: &unknown,
            common_fields,
            input,
        };
        let result = T::deserialize(root).map_err(|error| error.locate(&root));
        errors.append(&mut unknown.into_inner());
        match result {
            Ok(value) if errors.is_empty() => return Ok(value),
            Ok(_) => break,
            Err(error) => {
                let Some(origin) = error.origin else { break };
                let is_root = std::ptr::eq(origin, node);
                node.skip(origin);
                errors.extend(error.field_error);
                if is_root {
                    break;
                }
            }
        }
    }
    if !has_capacity(&errors) {
        errors.push(FieldError {
            path: String::new(),
            text: LIST_IS_FULL.to_owned(),
            position: node.position,
        });
    }
    Err(errors)
}

impl Node {
    /// Marks the descendant at this address as skipped.
    fn skip(&self, origin: *const Self) {
        if std::ptr::eq(self, origin) {
            self.is_skipped.set(true);
            return;
        }
        match &self.value {
            Value::Scalar(..) => {}
            Value::List(items) => items.iter().for_each(|item| item.skip(origin)),
            Value::Map(entries) => entries.iter().for_each(|entry| entry.node.skip(origin)),
        }
    }
}

/// The path from the root to a node.
#[derive(Clone, Copy)]
struct Step<'a> {
    parent: Option<&'a Self>,
    name: StepName<'a>,
}

#[derive(Clone, Copy)]
enum StepName<'a> {
    Field(&'a str),
    Index(usize),
}

impl fmt::Display for Step<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }
        match self.name {
            StepName::Index(index) => write!(f, "[{index}]"),
            StepName::Field(name) if self.parent.is_some() => write!(f, ".{name}"),
            StepName::Field(name) => f.write_str(name),
        }
    }
}

/// A serde deserializer for one node.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    node: &'a Node,
    step: Option<&'a Step<'a>>,
    /// Errors for unknown fields, which are reported and then skipped.
    unknown: &'a RefCell<Vec<FieldError>>,
    common_fields: &'static [&'static str],
    input: Input,
}

impl<'a> Decoder<'a> {
    fn path(&self) -> String {
        self.step.map(Step::to_string).unwrap_or_default()
    }

    /// The name of the field whose value this is; empty for the root and for list items.
    fn field_name(&self) -> &'a str {
        match self.step.map(|step| step.name) {
            Some(StepName::Field(name)) => name,
            _ => "",
        }
    }

    fn mismatch(&self, expected: &str) -> DecodeError {
        self.mismatch_with(expected, &format!("use {expected}"))
    }

    fn mismatch_with(&self, expected: &str, remedy: &str) -> DecodeError {
        let found = match &self.node.value {
            _ if self.node.is_null() => "nothing".to_owned(),
            Value::Scalar(text, Style::Quoted) => format!("the text {text:?}"),
            Value::Scalar(text, _) => format!("`{text}`"),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a map".to_owned(),
        };
        let remedy = if self.node.is_null() {
            "set a value or remove the field"
        } else {
            remedy
        };
        let text = format!("expected {expected}, found {found}; {remedy}");
        DecodeError::from_text(text).locate(self)
    }

    /// The scalar as a string.
    fn as_text(&self) -> Result<&'a str, DecodeError> {
        self.node.text().ok_or_else(|| {
            // Envoy's long form of a duration.
            match self
                .node
                .field("seconds")
                .or_else(|| self.node.field("nanos"))
            {
                Some(_) => self.mismatch_with("text", "write a duration as 5s or 250ms"),
                None => self.mismatch("text"),
            }
        })
    }

    /// The scalar as a number or boolean.
    fn as_scalar<T: Scalar>(&self, expected: &str) -> Result<T, DecodeError> {
        let read = match (&self.node.value, self.input) {
            (Value::Scalar(text, Style::Plain | Style::Bare), Input::Stored) => {
                text.parse().map_err(|_| ScalarError::Invalid)
            }
            (Value::Scalar(text, _), Input::Resource | Input::Settings) => {
                T::read(scalar::without_percent_sign(self.field_name(), text))
            }
            _ => Err(ScalarError::Invalid),
        };
        read.map_err(|error| match error {
            ScalarError::Invalid => self.mismatch(expected),
            ScalarError::Ambiguous(remedy) => self.mismatch_with(expected, remedy),
        })
    }

    fn items<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            Value::List(items) => visitor
                .visit_seq(Items {
                    owner: self,
                    items,
                    next: 0,
                })
                .map_err(|error| error.locate(&self)),
            _ => Err(self.mismatch_with("a list", "use a list, such as [a] or [a, b]")),
        }
    }

    fn fields<'de, V: Visitor<'de>>(
        self,
        known: Option<&'static [&'static str]>,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        if self.field_name() == "redirect"
            && known.is_some_and(|known| known.contains(&"scheme"))
            && let Some(text) = redirect::url_error(self.node)
        {
            return Err(DecodeError::from_text(text).locate(&self));
        }
        let Value::Map(entries) = &self.node.value else {
            let remedy = foreign::map_remedy(self.field_name());
            return Err(self.mismatch_with("a map of fields", remedy));
        };
        visitor
            .visit_map(Fields {
                owner: self,
                entries,
                known,
                value: None,
            })
            .map_err(|error| error.locate(&self))
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty, $expected:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            let number: $type = self.as_scalar($expected)?;
            visitor.$visit(number).map_err(|error: DecodeError| error.locate(&self))
        }
    )*};
}

/// The newtype name of a field whose short form is a port number. `deserialize_any` takes only text.
pub const PORT_OR_MAP: &str = "PortOrMap";
/// The same for a field whose short form is a boolean.
pub const BOOLEAN_OR_MAP: &str = "BooleanOrMap";
/// Asks for a map, or for the text of a scalar, which may also be a JSON number.
pub const SCALAR_OR_MAP: &str = "$scalar_or_map";

impl<'de> Deserializer<'de> for Decoder<'_> {
    type Error = DecodeError;

    /// This is how types with several spellings learn that they are read from the store.
    fn is_human_readable(&self) -> bool {
        self.input != Input::Stored
    }

    /// Used by fields that have a short and a long form.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            Value::List(_) => self.items(visitor),
            Value::Map(_) => self.fields(None, visitor),
            Value::Scalar(..) => match self.node.text() {
                Some(text) => visitor
                    .visit_str(text)
                    .map_err(|error: DecodeError| error.locate(&self)),
                None => Err(self.mismatch(&(&visitor as &dyn Expected).to_string())),
            },
        }
    }

    numbers! {
        deserialize_bool visit_bool bool, "true or false";
        deserialize_u8 visit_u8 u8, "a whole number from 0 to 255";
        deserialize_u16 visit_u16 u16, "a whole number from 0 to 65535";
        deserialize_u32 visit_u32 u32, "a whole number from 0 to 4294967295";
        deserialize_u64 visit_u64 u64, "a whole number, not negative";
        deserialize_i8 visit_i8 i8, "a whole number";
        deserialize_i16 visit_i16 i16, "a whole number";
        deserialize_i32 visit_i32 i32, "a whole number";
        deserialize_i64 visit_i64 i64, "a whole number";
        deserialize_f32 visit_f32 f32, "a number";
        deserialize_f64 visit_f64 f64, "a number";
        deserialize_char visit_char char, "a character";
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor
            .visit_str(self.as_text()?)
            .map_err(|error: DecodeError| error.locate(&self))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_str(visitor)
    }

    /// A field that is present must have a value: null is not the same as absent.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match name {
            json::ANY_VALUE => visitor.visit_str(&json::to_json(self.node).to_string()),
            PORT_OR_MAP | BOOLEAN_OR_MAP if matches!(self.node.value, Value::Map(_)) => {
                self.fields(None, visitor)
            }
            PORT_OR_MAP => self.deserialize_u16(visitor),
            BOOLEAN_OR_MAP => self.deserialize_bool(visitor),
            SCALAR_OR_MAP => match &self.node.value {
                Value::Scalar(text, Style::Bare) => visitor.visit_str(text),
                _ => self.deserialize_any(visitor),
            },
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.items(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.fields(None, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(Some(known), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        Keyword::new(self.as_text()?, self.is_human_readable())
            .deserialize_enum(name, known, visitor)
            .map_err(|error: DecodeError| error.locate(&self))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        i128 u128 bytes byte_buf unit unit_struct tuple tuple_struct identifier
    }
}

/// The error message for a field that a struct does not have.
fn unknown_field(name: &str, known: &[&str], input: Input) -> String {
    if name == "filters" {
        return format!("`{name}` is not supported yet; remove it");
    }
    let foreign = (input != Input::Settings).then(|| foreign::field_remedy(name, known));
    let remedy = foreign.flatten().unwrap_or_else(|| suggest(name, known));
    format!("unknown field `{name}`; {remedy}")
}
