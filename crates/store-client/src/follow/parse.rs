//! Deserializes a set of keys, as a tree whose levels are separated by `/`.

mod value;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;

use serde::de::value::MapAccessDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor,
};

use self::value::Stored;

/// The most levels that a type may descend, which protects the stack.
const DEPTH_MAX: usize = 32;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Error {
    /// `None` for the root.
    pub(super) key: Option<String>,
    pub(super) message: String,
}

pub(super) fn parse<T: DeserializeOwned>(keys: &BTreeMap<String, Vec<u8>>) -> Result<T, Error> {
    let mut entries = Vec::from_iter(keys.iter().map(|(key, value)| Entry { key, value }));
    // In byte order, `a-b` would separate `a` from `a/b`.
    entries.sort_by(|a, b| a.key.split('/').cmp(b.key.split('/')));
    T::deserialize(Node {
        path: "",
        entries: &entries,
        depth: 0,
        is_flat: None,
    })
}

impl Error {
    /// Keeps the innermost key.
    fn at(mut self, key: &str) -> Self {
        self.key.get_or_insert_with(|| key.to_owned());
        self
    }
}

impl de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self {
            key: None,
            message: message.to_string(),
        }
    }
}

#[derive(Clone, Copy)]
struct Entry<'a> {
    key: &'a str,
    value: &'a [u8],
}

/// The key `path`, if it exists, and the keys below it.
#[derive(Clone, Copy)]
struct Node<'a> {
    path: &'a str,
    entries: &'a [Entry<'a>],
    depth: usize,
    /// Present in a map. Set if the type wants a plain value, and so takes only the first entry.
    is_flat: Option<&'a Cell<bool>>,
}

impl<'a> Node<'a> {
    /// The value, if there are no keys below it.
    fn leaf(self) -> Option<Stored<'a>> {
        match self.entries {
            [only] if only.key == self.path => Some(Stored(only.value)),
            _ => None,
        }
    }

    fn plain(self) -> Result<Stored<'a>, Error> {
        match (self.entries.first(), self.is_flat) {
            (Some(first), Some(is_flat)) => {
                is_flat.set(true);
                Ok(Stored(first.value))
            }
            (Some(first), None) if first.key == self.path => Ok(Stored(first.value)),
            _ => Err(Error::custom("expected a value at this key")),
        }
    }

    fn children(self) -> Result<Children<'a>, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::custom(format!(
                "keys are nested more than {DEPTH_MAX} levels deep"
            )));
        }
        let offset = self.path.len() + usize::from(self.depth > 0);
        let mut entries = self.entries;
        // Some tools create an empty `db` or `db/` as a folder.
        while let [own, rest @ ..] = entries
            && own.key.len() <= offset
        {
            if !own.value.is_empty() {
                return Err(Error::custom("expected a value or keys below it, not both"));
            }
            entries = rest;
        }
        Ok(Children {
            entries,
            offset,
            depth: self.depth + 1,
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
            None => visitor.visit_map(self.children()?),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.leaf().filter(|it| !it.0.is_empty()) {
            Some(value) => value.deserialize_map(visitor).map_err(Error::custom),
            None => visitor.visit_map(self.children()?),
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
        if let Ok(children) = self.children()
            && let Some(child) = children.peek()
            && child.entries.len() == children.entries.len()
            && variants
                .iter()
                .any(|it| child.path[children.offset..] == **it)
        {
            return visitor.visit_enum(MapAccessDeserializer::new(children));
        }
        self.plain()?
            .deserialize_enum(name, variants, visitor)
            .map_err(Error::custom)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_null = self.leaf().is_some_and(|it| it.0.trim_ascii() == b"null");
        match is_null || self.entries.is_empty() {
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

/// The remaining keys below a node.
struct Children<'a> {
    entries: &'a [Entry<'a>],
    /// Where a child's name starts in its key.
    offset: usize,
    depth: usize,
}

impl<'a> Children<'a> {
    fn peek(&self) -> Option<Node<'a>> {
        let (entries, offset) = (self.entries, self.offset);
        let key = entries.first()?.key;
        let name = key[offset..].split('/').next()?;
        let count = entries.partition_point(|it| it.key[offset..].split('/').next() == Some(name));
        Some(Node {
            path: &key[..offset + name.len()],
            entries: &entries[..count],
            depth: self.depth,
            is_flat: None,
        })
    }

    /// Names convert like the keys of a JSON object: they are text, unless the type wants a number.
    fn name<'de, K: DeserializeSeed<'de>>(&self, seed: K, path: &str) -> Result<K::Value, Error> {
        let entry = (path[self.offset..].to_owned(), serde_json::Value::Null);
        let object = serde_json::Value::Object([entry].into_iter().collect());
        object
            .deserialize_map(OnlyKey(seed))
            .map_err(|it| Error::custom(it).at(path))
    }
}

impl<'de> MapAccess<'de> for Children<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.peek()
            .map(|node| self.name(seed, node.path))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let node = self.peek().ok_or_else(|| Error::custom("no key is left"))?;
        self.entries = &self.entries[node.entries.len()..];
        seed.deserialize(node).map_err(|it| it.at(node.path))
    }

    /// Maps call this. The value comes first, because its type decides whether `db/host` is the
    /// entry `db/host` or a part of the entry `db`.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Error> {
        let Some(node) = self.peek() else {
            return Ok(None);
        };
        let is_flat = Cell::new(false);
        let value = value.deserialize(Node {
            is_flat: Some(&is_flat),
            ..node
        });
        let (path, count) = match is_flat.get() {
            true => (node.entries[0].key, 1),
            false => (node.path, node.entries.len()),
        };
        self.entries = &self.entries[count..];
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
