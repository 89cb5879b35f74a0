//! Keywords in any case and with any separator: `ROUND_ROBIN`, `round-robin`, `RoundRobin`.
//!
//! Also accepts the few synonyms that mean exactly one of Skein's keywords. Words that are only
//! similar get an error from `foreign`.

use std::marker::PhantomData;

use serde::de::value::StrDeserializer;
use serde::de::{Deserializer, Error, Visitor};

/// Keywords with their exact synonyms, which are given in [`fold`]ed form.
const SYNONYMS: [(&str, &[&str]); 12] = [
    ("TLSv1_2", &["12", "tls12"]),
    ("TLSv1_3", &["13", "tls13"]),
    ("h1", &["http1", "http11"]),
    ("h2", &["http2", "http20"]),
    ("v1", &["1"]),
    ("v2", &["2"]),
    ("none", &["off", "false", "no", "nofallback"]),
    ("any", &["anyendpoint"]),
    ("default", &["defaultsubset"]),
    ("cancelled", &["canceled"]),
    ("keep", &["keepunchanged"]),
    ("refuse", &["reject", "rejectrequest"]),
];

/// A word in lower case and without separators.
pub(super) fn fold(word: &str) -> String {
    let letters = word.trim().chars();
    let letters = letters.filter(|c| !matches!(c, '-' | '_' | '.' | '/' | ' '));
    letters.map(|c| c.to_ascii_lowercase()).collect()
}

/// Deserializes a fieldless enum from one word.
pub struct Keyword<'a, E> {
    word: &'a str,
    is_lenient: bool,
    error: PhantomData<E>,
}

impl<'a, E> Keyword<'a, E> {
    /// Unless `is_lenient`, only the canonical spelling is accepted.
    pub fn new(word: &'a str, is_lenient: bool) -> Self {
        Self {
            word,
            is_lenient,
            error: PhantomData,
        }
    }

    /// The matching keyword, or the input if none matches.
    fn resolve(&self, known: &[&'static str]) -> &'a str {
        if !self.is_lenient || known.contains(&self.word) {
            return self.word;
        }
        let folded = fold(self.word);
        let is_synonym = |keyword: &str| {
            let mut all = SYNONYMS.iter();
            all.any(|(of, synonyms)| *of == keyword && synonyms.contains(&&*folded))
        };
        let mut known = known.iter().copied();
        let spelled = known.clone().find(|keyword| fold(keyword) == folded);
        let meant = spelled.or_else(|| known.find(|keyword| is_synonym(keyword)));
        meant.unwrap_or(self.word)
    }
}

impl<'de, E: Error> Deserializer<'de> for Keyword<'_, E> {
    type Error = E;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        visitor.visit_str(self.word)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, E> {
        visitor.visit_enum(StrDeserializer::new(self.resolve(known)))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
