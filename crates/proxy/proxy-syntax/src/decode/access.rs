//! Serde's sequence and map access. Skipped nodes and unknown fields are not passed to the visitor.

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, MapAccess, SeqAccess};

use super::{Decoder, FieldError, Step, StepName, has_capacity, unknown_field};
use crate::decode::error::DecodeError;
use crate::tree::{Entry, Node};

/// The items of a list.
pub(super) struct Items<'a> {
    pub(super) owner: Decoder<'a>,
    pub(super) items: &'a [Node],
    pub(super) next: usize,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        while let Some(node) = self.items.get(self.next) {
            let step = Step {
                parent: self.owner.step,
                name: StepName::Index(self.next),
            };
            self.next += 1;
            if !node.is_skipped.get() {
                let item = Decoder {
                    node,
                    step: Some(&step),
                    common_fields: &[],
                    ..self.owner
                };
                return seed
                    .deserialize(item)
                    .map(Some)
                    .map_err(|error| error.locate(&item));
            }
        }
        Ok(None)
    }

    /// Without a hint, a one-item list would keep a capacity of four.
    fn size_hint(&self) -> Option<usize> {
        Some(self.items.len() - self.next)
    }
}

/// The entries of a map. For a struct, `known` lists its fields.
pub(super) struct Fields<'a> {
    pub(super) owner: Decoder<'a>,
    pub(super) entries: &'a [Entry],
    pub(super) known: Option<&'static [&'static str]>,
    pub(super) value: Option<&'a Entry>,
}

impl Fields<'_> {
    /// Whether the struct has this field. Reports it if not.
    fn accepts(&self, entry: &Entry) -> bool {
        let Some(known) = self.known else { return true };
        if known.contains(&&*entry.key) {
            return true;
        }
        if !self.owner.common_fields.contains(&&*entry.key)
            && !entry.node.is_skipped.replace(true)
            && has_capacity(&self.owner.unknown.borrow())
        {
            let step = Step {
                parent: self.owner.step,
                name: StepName::Field(&entry.key),
            };
            let all: Vec<_> = known
                .iter()
                .chain(self.owner.common_fields)
                .copied()
                .collect();
            self.owner.unknown.borrow_mut().push(FieldError {
                path: step.to_string(),
                text: unknown_field(&entry.key, &all, self.owner.input),
                position: entry.position,
            });
        }
        false
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        while let Some((entry, rest)) = self.entries.split_first() {
            self.entries = rest;
            if entry.node.is_skipped.get() || !self.accepts(entry) {
                continue;
            }
            self.value = Some(entry);
            let key = StrDeserializer::<DecodeError>::new(&entry.key);
            return seed.deserialize(key).map(Some).map_err(|error| {
                let step = Step {
                    parent: self.owner.step,
                    name: StepName::Field(&entry.key),
                };
                error.locate(&Decoder {
                    node: &entry.node,
                    step: Some(&step),
                    ..self.owner
                })
            });
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        let entry = self
            .value
            .take()
            .expect("serde requests a value only after its key");
        let step = Step {
            parent: self.owner.step,
            name: StepName::Field(&entry.key),
        };
        let value = Decoder {
            node: &entry.node,
            step: Some(&step),
            common_fields: &[],
            ..self.owner
        };
        seed.deserialize(value)
            .map_err(|error| error.locate(&value))
    }
}
