//! Header mutations. Envoy applies lists in order, and Skein has one map for each operation, so
//! all of a route's mutations of one header are combined into their net effect.

use std::collections::BTreeMap;

use proxy_config::{HeaderName, HeaderTemplate};
use serde_json::{Value, json};

use super::settings::{check_field, drop_enabled, is_on, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Request,
    Response,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operation {
    Remove,
    Set(String),
    Add(String),
    AddIfAbsent(String),
}

#[derive(Debug, Clone)]
struct Edit<'a> {
    origin: Field<'a>,
    side: Side,
    name: String,
    operation: Operation,
}

/// Mutations in the order in which Envoy applies them.
#[derive(Debug, Clone, Default)]
pub(super) struct Edits<'a>(Vec<Edit<'a>>);

/// The net effect on each header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NetEdits {
    request: BTreeMap<String, Vec<Operation>>,
    response: BTreeMap<String, Vec<Operation>>,
}

impl<'a> Edits<'a> {
    /// Reads the four lists of a route configuration, virtual host, route or weighted cluster.
    pub(super) fn read(level: Field<'a>, is_tls: bool) -> Self {
        let mut edits = Self::default();
        for (side, prefix) in [(Side::Request, "request"), (Side::Response, "response")] {
            edits.remove_all(side, &level.list(&format!("{prefix}_headers_to_remove")));
            for option in level.list(&format!("{prefix}_headers_to_add")) {
                edits.append(side, option, is_tls);
            }
        }
        // Within a level, Envoy overwrites before it appends.
        edits.0.sort_by_key(|edit| match edit.operation {
            Operation::Remove => 0,
            Operation::Set(_) => 1,
            Operation::Add(_) | Operation::AddIfAbsent(_) => 2,
        });
        edits
    }

    /// Adds a list of `HeaderMutation`.
    pub(super) fn mutate(&mut self, side: Side, mutations: &[Field<'a>], is_tls: bool) {
        for mutation in mutations {
            self.remove_all(side, mutation.get("remove").as_slice());
            if let Some(option) = mutation.get("append") {
                self.append(side, option, is_tls);
            }
            let why = "the matching headers are kept; list their names in `headers`";
            drop_enabled(*mutation, &["remove_on_match"], Impact::Security, why);
        }
    }

    pub(super) fn remove_all(&mut self, side: Side, names: &[Field<'a>]) {
        for origin in names {
            if let Some(name) = origin.text() {
                self.push(*origin, side, name, Operation::Remove);
            }
        }
    }

    /// Passes on the host that the client asked for.
    pub(super) fn add_forwarded_host(&mut self, origin: Field<'a>) {
        let operation = Operation::Add("%REQ(:authority)%".to_owned());
        self.push(origin, Side::Request, "x-forwarded-host", operation);
    }

    /// Adds a `HeaderValueOption`.
    fn append(&mut self, side: Side, option: Field<'a>, is_tls: bool) {
        let name = text(option, "header.key").unwrap_or_default();
        let value = text(option, "header.value");
        let keeps_empty = is_on(option, "keep_empty_value");
        let appends = option.get("append").and_then(Field::flag) != Some(false);
        let action = option.get("append_action").and_then(Field::keyword);
        let Some(value) = value.or_else(|| keeps_empty.then_some("")) else {
            return;
        };
        let value = value.trim().to_owned();
        let scheme = if is_tls { "https" } else { "http" };
        if side == Side::Request
            && name.eq_ignore_ascii_case("x-forwarded-proto")
            && value == scheme
        {
            return;
        }
        let operation = match action.as_deref() {
            None | Some("APPEND_IF_EXISTS_OR_ADD" | "0") if appends => Operation::Add(value),
            Some("ADD_IF_ABSENT" | "1") => Operation::AddIfAbsent(value),
            Some("OVERWRITE_IF_EXISTS" | "3") => {
                let why = "the header is also set where it is absent; remove the edit if that \
                           matters";
                option.differs(side.impact(), why);
                Operation::Set(value)
            }
            _ => Operation::Set(value),
        };
        self.push(option, side, name, operation);
    }

    fn push(&mut self, origin: Field<'a>, side: Side, name: &str, mut operation: Operation) {
        let name = name.to_ascii_lowercase();
        let is_valid = |operation: &Operation| {
            let json = json!({side.name(): operations_json([(&name, operation)])});
            check_field("headers", &json)
        };
        if name.parse::<HeaderName>().is_err() || is_valid(&Operation::Remove).is_err() {
            let (impact, why) = managed_header(side, &name, &operation);
            return origin.dropped(impact, why);
        }
        if let Operation::Add(value) | Operation::AddIfAbsent(value) = &operation
            && side == Side::Request
            && value.contains("%DOWNSTREAM_PEER_")
        {
            let why = "a value that the client sends is replaced, so that it cannot pass for \
                       certificate data";
            origin.differs(Impact::Behavior, why);
            operation = Operation::Set(value.clone());
        }
        if let Err(error) = is_valid(&operation) {
            let value = operation.value().unwrap_or_default();
            origin.dropped(lost_value(side, value), &unsupported_value(value, &error));
            // The upstream may trust this header, so the client must not supply it.
            if side == Side::Response || !matches!(operation, Operation::Set(_)) {
                return;
            }
            operation = Operation::Remove;
        }
        self.0.push(Edit {
            origin,
            side,
            name,
            operation,
        });
    }

    pub(super) fn has(&self, side: Side) -> bool {
        self.0.iter().any(|edit| edit.side == side)
    }

    /// The edits of one side, in the order of `levels`.
    pub(super) fn extend(&mut self, side: Side, levels: &[&Self]) {
        let edits = levels.iter().flat_map(|level| &level.0);
        self.0.extend(edits.filter(|it| it.side == side).cloned());
    }

    pub(super) fn net(&self) -> NetEdits {
        let mut net = NetEdits::default();
        for edit in &self.0 {
            let operations = net.side(edit.side).entry(edit.name.clone()).or_default();
            edit.apply_to(operations);
        }
        net
    }
}

impl Edit<'_> {
    fn apply_to(&self, operations: &mut Vec<Operation>) {
        use Operation::{Add, AddIfAbsent, Remove, Set};
        match (&mut operations[..], &self.operation) {
            (_, Remove | Set(_)) => *operations = vec![self.operation.clone()],
            ([Remove], Add(value) | AddIfAbsent(value)) => *operations = vec![Set(value.clone())],
            ([] | [Set(_)], Add(_)) | ([], AddIfAbsent(_)) => {
                operations.push(self.operation.clone());
            }
            (_, AddIfAbsent(_)) => {}
            // RFC 9110, 5.3: a list means the same as repeated fields, except for `Set-Cookie`.
            ([.., Add(list)], Add(value)) if self.name != "set-cookie" => {
                *list = format!("{list}, {value}");
            }
            (_, Add(_)) => {
                let why = "this further value for the header is not added; add it at another \
                           level, such as the listener or the cluster";
                self.origin.differs(Impact::Routing, why);
            }
        }
    }
}

impl NetEdits {
    fn side(&mut self, side: Side) -> &mut BTreeMap<String, Vec<Operation>> {
        match side {
            Side::Request => &mut self.request,
            Side::Response => &mut self.response,
        }
    }

    /// Keeps the edits that `other` has too.
    pub(super) fn retain_common(&mut self, other: &Self) {
        (self.request).retain(|name, edit| other.request.get(name) == Some(&*edit));
        (self.response).retain(|name, edit| other.response.get(name) == Some(&*edit));
    }

    /// Removes the edits of the headers that `other` edits.
    pub(super) fn subtract(&mut self, other: &Self) {
        (self.request).retain(|name, _| !other.request.contains_key(name));
        (self.response).retain(|name, _| !other.response.contains_key(name));
    }

    /// Adapts the edits to a route without an upstream.
    pub(super) fn for_local_reply(&mut self) {
        self.request.clear();
        // Envoy sets its own content type only if the edits have set none.
        if let Some([operation]) = self.response.get_mut("content-type").map(Vec::as_mut_slice)
            && let Some(value) = operation.value()
        {
            *operation = Operation::Set(value.to_owned());
        }
    }

    /// The value of a `headers` field.
    pub(super) fn to_json(&self) -> Value {
        let side = |edits: &BTreeMap<String, Vec<Operation>>| {
            let edits = edits.iter();
            operations_json(edits.flat_map(|(name, all)| all.iter().map(move |it| (name, it))))
        };
        without_defaults(json!({"request": side(&self.request), "response": side(&self.response)}))
    }
}

impl Side {
    fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Response => "response",
        }
    }

    /// The impact of a header that is missing or different.
    fn impact(self) -> Impact {
        match self {
            Self::Request => Impact::Routing,
            Self::Response => Impact::Behavior,
        }
    }
}

impl Operation {
    fn value(&self) -> Option<&str> {
        match self {
            Self::Remove => None,
            Self::Set(value) | Self::Add(value) | Self::AddIfAbsent(value) => Some(value),
        }
    }
}

fn operations_json<'e>(edits: impl IntoIterator<Item = (&'e String, &'e Operation)>) -> Value {
    let mut json = json!({"remove": [], "set": {}, "add": {}, "add_if_absent": {}});
    let mut removed = Vec::new();
    for (name, operation) in edits {
        match operation {
            Operation::Remove => removed.push(name),
            Operation::Set(value) => json["set"][name] = json!(value),
            Operation::Add(value) => json["add"][name] = json!(value),
            Operation::AddIfAbsent(value) => json["add_if_absent"][name] = json!(value),
        }
    }
    json["remove"] = json!(removed);
    without_defaults(json)
}

fn managed_header(side: Side, name: &str, operation: &Operation) -> (Impact, &'static str) {
    let is_client_address = operation
        .value()
        .is_some_and(|it| it.starts_with("%DOWNSTREAM_"));
    match (side, name) {
        (_, "x-request-id") => (
            Impact::Telemetry,
            "Skein manages `x-request-id` itself; to copy it, use another header name",
        ),
        (Side::Request, "x-forwarded-for") if is_client_address => (
            Impact::Behavior,
            "Skein adds the client's address to `x-forwarded-for` itself; set `trusted_hops` on \
             the listener if there are proxies in front",
        ),
        (Side::Request, "x-forwarded-for" | "x-forwarded-proto") => (
            Impact::Routing,
            "Skein sets this header from the connection; set `trusted_hops` on the listener to \
             take it from a proxy in front",
        ),
        (Side::Request, "host" | ":authority" | ":path" | ":method" | "proxy-authorization") => (
            Impact::Routing,
            "this header cannot be edited; use `rewrite` for the host and the path",
        ),
        _ => (
            Impact::Behavior,
            "Skein manages this header itself, so it is not edited",
        ),
    }
}

fn lost_value(side: Side, value: &str) -> Impact {
    match side {
        _ if value.contains("%START_TIME") || value.contains("%HOSTNAME%") => Impact::Telemetry,
        // A fixed value may be a policy for browsers.
        Side::Response if !value.contains('%') => Impact::Security,
        side => side.impact(),
    }
}

/// Names an unknown variable, but never quotes the value, which may be a credential.
fn unsupported_value(value: &str, error: &str) -> String {
    let is_unknown = |name: &&str| {
        let is_variable = name.starts_with(|c: char| c.is_ascii_uppercase()) && name.len() > 3;
        is_variable && format!("%{name}%").parse::<HeaderTemplate>().is_err()
    };
    let variable = value.split('%').skip(1).step_by(2).find(is_unknown);
    let in_response = json!({"response": {"set": {"a": value}}});
    match variable.and_then(|it| it.split('(').next()) {
        Some(name) if name.bytes().all(|it| it.is_ascii_uppercase() || it == b'_') => format!(
            "the header is not set, because Skein does not support this use of `%{name}%`; the \
             reference of `headers` lists the variables"
        ),
        // If the value is valid in a response, the error names a variable and quotes no value.
        _ if check_field("headers", &in_response).is_ok() => error.to_owned(),
        _ => "the header is not set; use at most 4096 visible ASCII characters, and `%%` for a \
              percent sign"
            .to_owned(),
    }
}
