//! Envoy's extensions (filters, transport sockets, loggers) in their several spellings.

use super::read::Read;
use crate::field::Field;
use crate::finding::Impact;

/// An extension and its config.
#[derive(Clone)]
pub(super) struct Extension<'a> {
    /// The `name`. In v3 it is free text, and only the type identifies the extension.
    pub(super) name: String,
    /// The last part of the type, such as `Router`. Empty if the config has no type.
    pub(super) kind: String,
    /// The full name of the type, without the prefix of its URL.
    pub(super) type_name: String,
    pub(super) config: Option<Field<'a>>,
}

impl<'a> Extension<'a> {
    /// Reads a message with a `name` and a `typed_config`, or the untyped `config` of v2.
    pub(super) fn of(field: Field<'a>) -> Self {
        let name = field.text_of("name").unwrap_or_default().to_owned();
        field.drop_each(
            &["typ", "type"],
            Impact::Behavior,
            "not a field of current Envoy, and ignored; the name identifies the extension",
        );
        match field.get("typed_config").or_else(|| field.get("config")) {
            Some(any) => Self {
                name,
                ..Self::of_any(any)
            },
            None => Self {
                name,
                kind: String::new(),
                type_name: String::new(),
                config: None,
            },
        }
    }

    /// Reads a `google.protobuf.Any`, which may wrap the config in a `TypedStruct`.
    pub(super) fn of_any(any: Field<'a>) -> Self {
        let mut url = any.text_of("@type").unwrap_or_default();
        let mut config = Some(any);
        if url.ends_with(".TypedStruct") {
            url = any.text_of("type_url").unwrap_or_default();
            config = any.get("value");
        }
        let type_name = url.rsplit('/').next().unwrap_or_default();
        Self {
            name: String::new(),
            kind: type_name.rsplit('.').next().unwrap_or_default().to_owned(),
            type_name: type_name.to_owned(),
            config,
        }
    }

    /// Whether the config has the type `kind`, or has no type and a name that ends in `name`, as
    /// both `envoy.tcp_proxy` and `envoy.filters.network.tcp_proxy` do.
    pub(super) fn is(&self, kind: &str, name: &str) -> bool {
        if self.kind.is_empty() {
            self.name.rsplit('.').next() == Some(name)
        } else {
            self.kind == kind
        }
    }

    /// What to call the extension in a message.
    pub(super) fn label(&self) -> &str {
        if self.name.is_empty() {
            &self.kind
        } else {
            &self.name
        }
    }
}
