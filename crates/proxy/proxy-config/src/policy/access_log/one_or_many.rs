//! Reads a list for which a single item may stand.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// For `deserialize_with`. An empty list is an error, because it would match nothing.
pub(super) fn one_or_many<'de, D, T>(input: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    input.deserialize_any(OneOrMany(PhantomData))
}

struct OneOrMany<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for OneOrMany<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value or a list of values")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
        T::deserialize(StrDeserializer::new(text)).map(|item| vec![item])
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Vec<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(input)).map(|item| vec![item])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<Vec<T>, A::Error> {
        // The hint still counts invalid items, which have been reported and are skipped.
        if input.size_hint() == Some(0) {
            let error = "the list is empty; add an entry, or remove the field";
            return Err(A::Error::custom(error));
        }
        Vec::deserialize(SeqAccessDeserializer::new(input))
    }
}
