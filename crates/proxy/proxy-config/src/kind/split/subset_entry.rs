//! The value of the key `subset` in the map form of `to`.

use std::collections::BTreeMap;
use std::fmt;

use proxy_syntax::decode::SCALAR_OR_MAP;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

pub(super) enum SubsetEntry {
    /// The weight of a cluster that is named `subset`.
    Weight(u32),
    /// The subset of the map's Service.
    Labels(BTreeMap<String, String>),
}

impl<'de> Deserialize<'de> for SubsetEntry {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_newtype_struct(SCALAR_OR_MAP, EitherForm)
    }
}

struct EitherForm;

impl<'de> Visitor<'de> for EitherForm {
    type Value = SubsetEntry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("labels, such as { version: v2 }")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, input: D) -> Result<SubsetEntry, D::Error> {
        input.deserialize_any(self)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<SubsetEntry, E> {
        let invalid = |_| E::invalid_type(Unexpected::Str(text), &self);
        text.parse().map(SubsetEntry::Weight).map_err(invalid)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<SubsetEntry, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<SubsetEntry, A::Error> {
        BTreeMap::deserialize(MapAccessDeserializer::new(input)).map(SubsetEntry::Labels)
    }
}
