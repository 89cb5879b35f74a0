//! Deserializes a set of keys as the caller's type.

mod redact;
mod value;

use std::cell::Cell;

use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};

use self::redact::redact;
use self::value::Stored;
use crate::encoding::Encoding;
use crate::error::Error;
use crate::tree::{Children, Tree, sorted};

/// Deserializes distinct keys, relative to their prefix, and their values.
///
/// A map of plain values gets each whole key as a name. The empty key alone is the whole document.
///
/// # Errors
/// The first key that does not fit the type.
pub fn parse<'a, T: DeserializeOwned>(
    keys: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    encoding: Encoding,
) -> Result<T, Error> {
    let entries = sorted(keys);
    let root = Node {
        tree: Tree::root(&entries),
        encoding,
        is_flat: None,
    };
    T::deserialize(root).map_err(|mut error| {
        if error.is_foreign {
            let below = entries.iter().filter(|it| it.key.starts_with(error.key()));
            error.message = redact(&error.message, below.map(|it| it.value));
        }
        error
    })
}

#[derive(Clone, Copy)]
struct Node<'a> {
    tree: Tree<'a>,
    encoding: Encoding,
    /// Present in a map. Set if the type wants a plain value, and so takes only the first entry.
    is_flat: Option<&'a Cell<bool>>,
}

impl<'a> Node<'a> {
    fn stored(self, bytes: &'a [u8]) -> Stored<'a> {
        let encoding = self.encoding;
        Stored { bytes, encoding }
    }

    fn leaf(self) -> Option<Stored<'a>> {
        self.tree.leaf().map(|bytes| self.stored(bytes))
    }

    fn plain(self) -> Result<Stored<'a>, Error> {
        match (self.tree.entries.first(), self.is_flat) {
            (Some(first), Some(is_flat)) => {
                is_flat.set(true);
                Ok(self.stored(first.value))
            }
            (Some(first), None) if first.key == self.tree.path => Ok(self.stored(first.value)),
            _ => Err(Error::new("expected a value at this key")),
        }
    }

    fn fields(self) -> Result<Fields<'a>, Error> {
        Ok(Fields {
            children: self.tree.children()?,
            encoding: self.encoding,
        })
    }
}

macro_rules! plain {
    ($($method:ident($($name:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $kind,)* visitor: V) -> Result<V::Value, Error> {
            self.plain()?.$method($($name,)* visitor).map_err(Error::custom)
        }
    )*};
}

impl<'de> Deserializer<'de> for Node<'_> {
    type Error = Error;

    plain! {
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_identifier()
        deserialize_bytes() deserialize_byte_buf() deserialize_seq() deserialize_unit()
        deserialize_tuple(len: usize) deserialize_unit_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.leaf() {
            Some(value) => value.deserialize_any(visitor).map_err(Error::custom),
            None => visitor.visit_map(self.fields()?),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.leaf().filter(|it| !it.bytes.is_empty()) {
            Some(value) => value.deserialize_map(visitor).map_err(Error::custom),
            None => visitor.visit_map(self.fields()?),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Ok(fields) = self.fields()
            && let Some(child) = fields.children.peek()
            && child.entries.len() == fields.children.entries.len()
            && variants.contains(&fields.children.name(child.path))
        {
            return visitor.visit_enum(MapAccessDeserializer::new(fields));
        }
        self.plain()?
            .deserialize_enum(name, variants, visitor)
            .map_err(Error::custom)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_null = self
            .leaf()
            .is_some_and(|it| it.bytes.trim_ascii() == b"null");
        match is_null || self.tree.entries.is_empty() {
            true => visitor.visit_none(),
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }
}

/// The remaining children of a node.
struct Fields<'a> {
    children: Children<'a>,
    encoding: Encoding,
}

impl<'a> Fields<'a> {
    fn node(&self, tree: Tree<'a>) -> Node<'a> {
        Node {
            tree,
            encoding: self.encoding,
            is_flat: None,
        }
    }

    /// Names convert like the keys of a JSON object: they are text, unless the type wants a number.
    fn name<'de, K: DeserializeSeed<'de>>(
        &self,
        seed: K,
        path: &'a str,
    ) -> Result<K::Value, Error> {
        let entry = (self.children.name(path).to_owned(), serde_json::Value::Null);
        let object = serde_json::Value::Object([entry].into_iter().collect());
        object
            .deserialize_map(OnlyKey(seed))
            .map_err(|it| Error::custom(it).at(path))
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.children
            .peek()
            .map(|node| self.name(seed, node.path))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let node = self
            .children
            .peek()
            .ok_or_else(|| Error::new("no key is left"))?;
        self.children.advance(node.entries.len());
        seed.deserialize(self.node(node))
            .map_err(|it| it.at(node.path))
    }

    /// Maps call this. The value comes first, because its type decides whether `db/host` is the
    /// entry `db/host` or a part of the entry `db`.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Error> {
        let Some(node) = self.children.peek() else {
            return Ok(None);
        };
        let is_flat = Cell::new(false);
        let value = value.deserialize(Node {
            is_flat: Some(&is_flat),
            ..self.node(node)
        });
        let (path, count) = match is_flat.get() {
            true => (node.entries[0].key, 1),
            false => (node.path, node.entries.len()),
        };
        self.children.advance(count);
        Ok(Some((
            self.name(key, path)?,
            value.map_err(|it| it.at(path))?,
        )))
    }
}

/// Extracts the key of a map with one entry.
struct OnlyKey<K>(K);

impl<'de, K: DeserializeSeed<'de>> Visitor<'de> for OnlyKey<K> {
    type Value = K::Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a name")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<K::Value, A::Error> {
        map.next_key_seed(self.0)?
            .ok_or_else(|| A::Error::custom("expected a name"))
    }
}

#[cfg(test)]
mod tests;
