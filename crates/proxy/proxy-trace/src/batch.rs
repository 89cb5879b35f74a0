//! The compact form in which a worker records finished spans.
//!
//! A batch is three buffers, so recording a span appends to them and allocates nothing itself.

use std::ops::Range;
use std::time::Instant;

use proxy_config::compiled::{ATTRIBUTE_BYTES_MAX, ResourceName};

use crate::context::SpanContext;

/// Finished spans.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    spans: Vec<StoredSpan>,
    attributes: Vec<StoredAttribute>,
    text: String,
}

/// Whether a span is a request that the proxy received, or one that it sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpanKind {
    Server,
    Client,
}

/// The fields of a span that have a fixed size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpanHead {
    pub(crate) context: SpanContext,
    pub(crate) kind: SpanKind,
    pub(crate) started: Instant,
    pub(crate) ended: Instant,
}

#[derive(Debug)]
struct StoredSpan {
    head: SpanHead,
    name: TextRange,
    trace_state: TextRange,
    error: Option<TextRange>,
    attributes: Range<usize>,
}

#[derive(Debug)]
struct StoredAttribute {
    key: StoredKey,
    value: Value<TextRange>,
}

#[derive(Debug, Clone, Copy)]
enum StoredKey {
    BuiltIn(&'static str),
    Custom(TextRange),
}

/// A part of [`Batch::text`].
#[derive(Debug, Clone, Copy, Default)]
struct TextRange {
    start: u32,
    end: u32,
}

/// The value of an attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value<T> {
    Text(T),
    Number(i64),
    Bool(bool),
}

impl Batch {
    /// An empty batch with the capacity that `previous` needed.
    pub(crate) fn sized_like(previous: &Self) -> Self {
        // A little more, so that slightly larger spans do not double a buffer.
        let capacity = |length: usize| length + length / 8;
        Self {
            spans: Vec::with_capacity(capacity(previous.spans.len())),
            attributes: Vec::with_capacity(capacity(previous.attributes.len())),
            text: String::with_capacity(capacity(previous.text.len())),
        }
    }

    /// The number of spans.
    pub(crate) fn len(&self) -> usize {
        self.spans.len()
    }

    /// The size of the spans.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.spans) + size_of_val(&*self.attributes) + self.text.len()
    }

    /// The memory that the batch holds, including spare capacity.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<StoredSpan>()
            + self.attributes.capacity() * size_of::<StoredAttribute>()
            + self.text.capacity()
    }

    /// Adds a span, whose name and attributes `describe` writes.
    pub(crate) fn add(&mut self, head: SpanHead, describe: impl FnOnce(&mut SpanWriter<'_>)) {
        let first = self.attributes.len();
        let span = StoredSpan {
            head,
            name: TextRange::default(),
            trace_state: TextRange::default(),
            error: None,
            attributes: first..first,
        };
        let mut writer = SpanWriter { batch: self, span };
        describe(&mut writer);
        let mut span = writer.span;
        span.attributes.end = self.attributes.len();
        self.spans.push(span);
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = Span<'_>> {
        self.spans.iter().map(|span| Span {
            head: &span.head,
            name: self.text(span.name),
            trace_state: self.text(span.trace_state),
            error: span.error.map(|message| self.text(message)),
            attributes: &self.attributes[span.attributes.clone()],
            batch: self,
        })
    }

    #[inline]
    fn text(&self, range: TextRange) -> &str {
        &self.text[range.start as usize..range.end as usize]
    }

    #[inline]
    fn store(&mut self, write: impl FnOnce(&mut Text<'_>)) -> TextRange {
        let start = self.text.len();
        write(&mut Text {
            buffer: &mut self.text,
            limit: start + ATTRIBUTE_BYTES_MAX,
        });
        // A batch is submitted long before its text reaches 4 GiB.
        TextRange {
            start: start as u32,
            end: self.text.len() as u32,
        }
    }
}

/// A span in a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span<'a> {
    pub(crate) head: &'a SpanHead,
    pub(crate) name: &'a str,
    pub(crate) trace_state: &'a str,
    /// The message, possibly empty, of a span that failed.
    pub(crate) error: Option<&'a str>,
    attributes: &'a [StoredAttribute],
    batch: &'a Batch,
}

impl<'a> Span<'a> {
    pub(crate) fn attributes(self) -> impl ExactSizeIterator<Item = (&'a str, Value<&'a str>)> {
        self.attributes.iter().map(move |attribute| {
            let key = match attribute.key {
                StoredKey::BuiltIn(key) => key,
                StoredKey::Custom(key) => self.batch.text(key),
            };
            let value = match attribute.value {
                Value::Text(text) => Value::Text(self.batch.text(text)),
                Value::Number(number) => Value::Number(number),
                Value::Bool(value) => Value::Bool(value),
            };
            (key, value)
        })
    }

    pub(crate) fn attribute(self, key: &str) -> Option<Value<&'a str>> {
        let found = self.attributes().find(|(name, _)| *name == key);
        found.map(|(_, value)| value)
    }
}

/// Writes the name, status and attributes of one span.
pub(crate) struct SpanWriter<'a> {
    batch: &'a mut Batch,
    span: StoredSpan,
}

impl SpanWriter<'_> {
    pub(crate) fn set_name(&mut self, write: impl FnOnce(&mut Text<'_>)) {
        self.span.name = self.batch.store(write);
    }

    /// A state that is too long is omitted, since a part of it might be invalid.
    pub(crate) fn set_trace_state(&mut self, state: &str) {
        if state.len() <= ATTRIBUTE_BYTES_MAX {
            self.span.trace_state = self.batch.store(|text| text.push(state));
        }
    }

    pub(crate) fn set_error(&mut self, message: &str) {
        self.span.error = Some(self.batch.store(|text| text.push(message)));
    }

    /// Adds an attribute, unless its value is empty.
    pub(crate) fn text(&mut self, key: &'static str, value: &str) {
        if !value.is_empty() {
            self.compose(key, |text| text.push(value));
        }
    }

    /// Adds an attribute whose value has several parts.
    #[inline]
    pub(crate) fn compose(&mut self, key: &'static str, write: impl FnOnce(&mut Text<'_>)) {
        let value = self.batch.store(write);
        self.add(StoredKey::BuiltIn(key), Value::Text(value));
    }

    pub(crate) fn number(&mut self, key: &'static str, value: impl TryInto<i64>) {
        let value = value.try_into().unwrap_or(i64::MAX);
        self.add(StoredKey::BuiltIn(key), Value::Number(value));
    }

    /// Adds an attribute with the value `true`.
    pub(crate) fn mark(&mut self, key: &'static str) {
        self.add(StoredKey::BuiltIn(key), Value::Bool(true));
    }

    /// Adds an attribute that the config names.
    pub(crate) fn custom(&mut self, key: &str, value: &str) {
        let key = self.batch.store(|text| text.push(key));
        let value = self.batch.store(|text| text.push(value));
        self.add(StoredKey::Custom(key), Value::Text(value));
    }

    #[inline]
    fn add(&mut self, key: StoredKey, value: Value<TextRange>) {
        self.batch.attributes.push(StoredAttribute { key, value });
    }
}

/// A value that is being written. It is truncated at [`ATTRIBUTE_BYTES_MAX`].
pub(crate) struct Text<'a> {
    buffer: &'a mut String,
    /// The length of `buffer` at which the value is full.
    limit: usize,
}

impl Text<'_> {
    #[inline]
    pub(crate) fn push(&mut self, part: &str) {
        let capacity = self.limit - self.buffer.len();
        if part.len() <= capacity {
            self.buffer.push_str(part);
        } else {
            self.truncate_with(part, capacity);
        }
    }

    /// Writes a name as it is displayed, without the cost of a formatter.
    pub(crate) fn push_name(&mut self, name: &ResourceName) {
        if *name.namespace != *proxy_config::DEFAULT_NAMESPACE {
            self.push(&name.namespace);
            self.push("/");
        }
        self.push(&name.name);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.buffer.len() == self.limit
    }

    #[cold]
    fn truncate_with(&mut self, part: &str, capacity: usize) {
        let end = (0..=capacity).rfind(|end| part.is_char_boundary(*end));
        self.buffer.push_str(&part[..end.unwrap_or(0)]);
        self.limit = self.buffer.len();
    }
}
