//! Deserializes one stored value. Unless all values are JSON, the requested type decides.

use serde::de::value::StrDeserializer;
use serde::de::{Deserializer, Error as _, Visitor};
use serde_json::{Error, Value};

use crate::encoding::{Encoding, check_json};

#[derive(Clone, Copy)]
pub(super) struct Stored<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) encoding: Encoding,
}

impl<'a> Stored<'a> {
    fn text(self) -> Result<&'a str, Error> {
        str::from_utf8(self.bytes).map_err(|_| Error::custom("the value is not UTF-8 text"))
    }

    fn json(self) -> Result<Value, Error> {
        serde_json::from_slice(self.bytes).or_else(|error| {
            self.check()?;
            Err(error)
        })
    }

    fn check(self) -> Result<(), Error> {
        match self.encoding {
            Encoding::Text => Ok(()),
            Encoding::Json => check_json(self.bytes).map_err(Error::custom),
        }
    }

    fn is_json(self) -> bool {
        self.encoding == Encoding::Json
    }
}

macro_rules! from_text {
    ($($method:ident $visit:ident $kind:ty,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.check()?;
            match self.text()?.trim().parse::<$kind>() {
                Ok(value) => visitor.$visit(value),
                Err(error) => {
                    Err(Error::custom(format!("expected {}: {error}", stringify!($kind))))
                }
            }
        }
    )*};
}

macro_rules! from_json {
    ($($method:ident($($name:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $kind,)* visitor: V) -> Result<V::Value, Error> {
            self.json()?.$method($($name,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Stored<'_> {
    type Error = Error;

    from_text! {
        deserialize_bool visit_bool bool,
        deserialize_i8 visit_i8 i8, deserialize_u8 visit_u8 u8,
        deserialize_i16 visit_i16 i16, deserialize_u16 visit_u16 u16,
        deserialize_i32 visit_i32 i32, deserialize_u32 visit_u32 u32,
        deserialize_i64 visit_i64 i64, deserialize_u64 visit_u64 u64,
        deserialize_i128 visit_i128 i128, deserialize_u128 visit_u128 u128,
        deserialize_f32 visit_f32 f32, deserialize_f64 visit_f64 f64,
    }

    from_json! {
        deserialize_seq() deserialize_map() deserialize_option() deserialize_unit()
        deserialize_tuple(len: usize) deserialize_unit_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (self.json(), self.text()) {
            (Ok(json), _) => json.deserialize_any(visitor),
            (Err(error), _) if self.is_json() => Err(error),
            (_, Ok(text)) => visitor.visit_str(text),
            _ => visitor.visit_bytes(self.bytes),
        }
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_json() {
            return self.json()?.deserialize_char(visitor);
        }
        let parsed = self.text()?.trim().parse();
        visitor.visit_char(parsed.map_err(|it| Error::custom(format!("expected char: {it}")))?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_json() {
            return self.json()?.deserialize_string(visitor);
        }
        visitor.visit_str(self.text()?)
    }

    /// Types that parse their text, such as addresses, ask for this.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_json() {
            return self.json()?.deserialize_str(visitor);
        }
        match self.json() {
            Ok(Value::String(text)) => visitor.visit_string(text),
            _ => visitor.visit_str(self.text()?.trim()),
        }
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_json() {
            return self.json()?.deserialize_bytes(visitor);
        }
        visitor.visit_bytes(self.bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let text = self.text()?.trim();
        match self.is_json() || text.starts_with(['{', '"']) {
            true => self.json()?.deserialize_enum(name, variants, visitor),
            false => visitor.visit_enum(StrDeserializer::<Error>::new(text)),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }
}
