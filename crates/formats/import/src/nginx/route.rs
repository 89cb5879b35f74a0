//! A route that is being built, with the templates that its fields were written from.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};

use serde_json::{Value, json};

use super::template::{HeaderValue, Part, Template};

/// Dereferences to its `fields`. Code that edits a path or header there must update its template too.
pub(super) struct Route {
    pub(super) fields: Value,
    /// The path after the route's `rewrite` or `redirect`.
    pub(super) path: Template,
    /// The request headers that the route sets, by name.
    pub(super) request_headers: HashMap<String, Template>,
    /// The `Location` header that the route sets.
    pub(super) location: Option<Template>,
}

impl Route {
    pub(super) fn new(fields: Value, path: Template) -> Self {
        Self {
            fields,
            path,
            request_headers: HashMap::new(),
            location: None,
        }
    }

    pub(super) fn set_request_header(&mut self, name: &str, value: HeaderValue) {
        self.fields["headers"]["request"]["set"][name] = json!(value.text);
        self.request_headers.insert(name.to_owned(), value.sent);
    }

    pub(super) fn set_response_header(&mut self, name: &str, value: HeaderValue) {
        self.fields["headers"]["response"]["set"][name] = json!(value.text);
        if name == "location" {
            self.location = Some(value.sent);
        }
    }
}

impl Deref for Route {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.fields
    }
}

impl DerefMut for Route {
    fn deref_mut(&mut self) -> &mut Value {
        &mut self.fields
    }
}

pub(super) fn respond(status: u16) -> Route {
    Route::new(json!({"respond": {"status": status}}), Part::Path.into())
}
