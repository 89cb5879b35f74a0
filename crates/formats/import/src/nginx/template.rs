//! Strings of which some parts are known only when a request arrives.

use std::rc::Rc;

use serde_json::{Value, json};

use super::pattern::{Regex, escape};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    Text(String),
    /// The path that the client sent.
    Path,
    /// A group of an expression that matches that path.
    Group(Rc<Regex>, usize),
    /// Any other variable of nginx.
    Variable(String),
}

/// No text is empty, or next to another.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Template(Vec<Part>);

pub(super) struct HeaderValue {
    /// In Skein's syntax.
    pub(super) text: String,
    /// See [`Template::as_sent`].
    pub(super) sent: Template,
}

impl FromIterator<Part> for Template {
    fn from_iter<I: IntoIterator<Item = Part>>(parts: I) -> Self {
        let mut all = Vec::new();
        for part in parts {
            match (all.last_mut(), part) {
                (_, Part::Text(text)) if text.is_empty() => {}
                (Some(Part::Text(last)), Part::Text(text)) => last.push_str(&text),
                (_, part) => all.push(part),
            }
        }
        Self(all)
    }
}

impl From<Part> for Template {
    fn from(part: Part) -> Self {
        Self::from_iter([part])
    }
}

impl From<&str> for Template {
    fn from(text: &str) -> Self {
        Part::Text(text.to_owned()).into()
    }
}

impl Template {
    pub(super) fn variable(name: &str) -> Self {
        Part::Variable(name.to_owned()).into()
    }

    /// `$is_args$args`.
    pub(super) fn query() -> Self {
        Self::variable("is_args").then(&Self::variable("args"))
    }

    pub(super) fn request_uri() -> Self {
        Self::from(Part::Path).then(&Self::query())
    }

    pub(super) fn parts(&self) -> &[Part] {
        &self.0
    }

    pub(super) fn then(&self, other: &Self) -> Self {
        self.0.iter().chain(&other.0).cloned().collect()
    }

    pub(super) fn as_text(&self) -> Option<&str> {
        matches!(self.parts(), [] | [Part::Text(_)]).then(|| self.start())
    }

    pub(super) fn as_variable(&self) -> Option<&str> {
        match self.parts() {
            [Part::Variable(name)] => Some(name),
            _ => None,
        }
    }

    /// The text before the first unknown part.
    pub(super) fn start(&self) -> &str {
        match self.parts() {
            [Part::Text(text), ..] => text,
            _ => "",
        }
    }

    pub(super) fn strip_prefix(&self, prefix: &str) -> Option<Self> {
        let first = Part::Text(self.start().strip_prefix(prefix)?.to_owned());
        let rest = self.0.iter().skip(usize::from(!self.start().is_empty()));
        Some([first].into_iter().chain(rest.cloned()).collect())
    }

    /// Splits off the text after the last unknown part.
    pub(super) fn split_end(&self) -> (Self, &str) {
        match self.parts() {
            [rest @ .., Part::Text(text)] => (Self(rest.to_vec()), text),
            _ => (self.clone(), ""),
        }
    }

    /// Splits before the path, for `/`, or before the query, for `?`.
    pub(super) fn split_before(&self, delimiter: char) -> (Self, Self) {
        for (index, part) in self.0.iter().enumerate() {
            let head = match part {
                Part::Text(text) => text.find([delimiter, '?']).map(|at| &text[..at]),
                Part::Variable(name) => (name == "is_args").then_some(""),
                Part::Path | Part::Group(..) => (delimiter == '/').then_some(""),
            };
            if let Some(head) = head {
                let tail = Self(self.0[index..].to_vec()).strip_prefix(head);
                return (
                    Self(self.0[..index].to_vec()).then(&head.into()),
                    tail.unwrap_or_default(),
                );
            }
        }
        (self.clone(), Self::default())
    }

    /// Whether this query, with its `?`, is that of the request.
    pub(super) fn is_own_query(&self) -> bool {
        *self == Self::query() || *self == Self::from("?").then(&Self::variable("args"))
    }

    /// The old and the new prefix, if that is all that differs from the client's path.
    pub(super) fn as_prefix_change(&self) -> Option<(&str, &str)> {
        match &self.0[usize::from(!self.start().is_empty())..] {
            [Part::Path] => Some(("", self.start())),
            [Part::Group(regex, 1)] if regex.captures_rest => Some((&regex.start, self.start())),
            _ => None,
        }
    }

    /// The `path_prefix` that gives this path in a route for the directory `prefix`.
    pub(super) fn to_path_prefix(&self, prefix: &str) -> Option<String> {
        let [Part::Text(to), Part::Group(regex, 1)] = self.parts() else {
            return None;
        };
        (to != prefix && to.ends_with('/') && regex.text == escape(prefix) + "(.*)")
            .then(|| encode(to))
    }

    /// A fixed path that is spelled the same in a URL and on the disk.
    pub(super) fn as_plain_path(&self) -> Option<&str> {
        let path = self.as_text()?;
        let is_plain = path.bytes().all(|it| is_verbatim(it) && it != b'%');
        is_plain.then_some(if path.is_empty() { "/" } else { path })
    }

    /// The path field of a `rewrite` or `redirect` that gives this path.
    pub(super) fn to_path_change(&self) -> Result<Value, String> {
        if self.as_prefix_change().is_some_and(|(from, to)| from == to) {
            return Ok(json!({}));
        } else if let Some(path) = self.as_text() {
            return Ok(
                json!({"path": if path.is_empty() { "/".to_owned() } else { encode(path) }}),
            );
        }
        let (mut source, mut substitution) = (None, String::new());
        for part in &self.0 {
            substitution += &match part {
                Part::Text(text) => encode(text),
                Part::Path => r"\0".to_owned(),
                Part::Group(regex, group)
                    if *group < 10 && *source.get_or_insert(regex) == regex =>
                {
                    format!(r"\{group}")
                }
                _ => return Err(format!("a path cannot be built from {}", part.describe())),
            };
        }
        let pattern = source.map_or_else(|| ".+".to_owned(), |it| it.for_paths());
        Ok(json!({"path_regex": {"pattern": format!("^{pattern}$"), "substitution": substitution}}))
    }

    pub(super) fn has_variable(&self, name: &str) -> bool {
        (self.0.iter()).any(|part| matches!(part, Part::Variable(own) if own == name))
    }

    pub(super) fn has_text(&self, test: impl Fn(&str) -> bool) -> bool {
        (self.0.iter()).any(|part| matches!(part, Part::Text(text) if test(text)))
    }

    pub(super) fn ends_with(&self, end: &Self) -> bool {
        self.0.ends_with(&end.0)
    }

    /// This value as Skein sends it in a header: trimmed, and with one name for variables that are
    /// the same there.
    pub(super) fn as_sent(&self) -> Self {
        let sent = |(index, part): (usize, &Part)| match part {
            Part::Variable(name) if name == "http_host" => Part::Variable("host".to_owned()),
            Part::Variable(name) if name == "proxy_add_x_forwarded_for" => {
                Part::Variable(FORWARDED_FOR.to_owned())
            }
            Part::Text(text) => {
                let text = if index == 0 { text.trim_start() } else { text };
                let is_last = index + 1 == self.0.len();
                Part::Text(if is_last { text.trim_end() } else { text }.to_owned())
            }
            other => other.clone(),
        };
        self.0.iter().enumerate().map(sent).collect()
    }

    pub(super) fn to_header(&self) -> Result<HeaderValue, String> {
        let (mut value, mut rest) = (String::new(), self.parts());
        let request_uri = Self::request_uri();
        while let [part, tail @ ..] = rest {
            if let Some(tail) = rest.strip_prefix(request_uri.parts()) {
                value += "%REQ(:path)%";
                rest = tail;
                continue;
            }
            let text = match part {
                Part::Text(text) => Some(text.replace('%', "%%").replace(['\r', '\n'], " ")),
                Part::Variable(name) => header_variable(name).map(|it| format!("%{it}%")),
                Part::Path | Part::Group(..) => None,
            };
            value += &text.ok_or_else(|| format!("a header cannot contain {}", part.describe()))?;
            rest = tail;
        }
        Ok(HeaderValue {
            text: value.trim().to_owned(),
            sent: self.as_sent(),
        })
    }
}

impl Part {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Path => "$uri".to_owned(),
            Self::Group(_, group) => format!("${group}"),
            Self::Variable(name) => format!("${name}"),
        }
    }
}

/// The prefix of the variables that stand for the headers of an `auth_request` response.
pub(super) const AUTH_HEADER: &str = "auth_request:";
pub(super) const FORWARDED_FOR: &str = "http_x_forwarded_for";

fn header_variable(name: &str) -> Option<String> {
    let variable = match name {
        "host" | "http_host" => "REQ(:authority)",
        "remote_addr" => "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
        "realip_remote_addr" => "DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT",
        "proxy_add_x_forwarded_for" => "REQ(x-forwarded-for)",
        "request_method" => "REQ(:method)",
        "request_id" => "REQ(x-request-id)",
        "server_protocol" => "PROTOCOL",
        "time_iso8601" => "START_TIME",
        "ssl_client_s_dn" => "DOWNSTREAM_PEER_SUBJECT",
        "ssl_client_i_dn" => "DOWNSTREAM_PEER_ISSUER",
        "ssl_client_escaped_cert" => "DOWNSTREAM_PEER_CERT",
        "ssl_client_fingerprint" => "DOWNSTREAM_PEER_FINGERPRINT_1",
        "ssl_server_name" => "REQUESTED_SERVER_NAME",
        "ssl_protocol" => "DOWNSTREAM_TLS_VERSION",
        "ssl_cipher" => "DOWNSTREAM_TLS_CIPHER",
        "hostname" => "HOSTNAME",
        "upstream_addr" => "UPSTREAM_HOST",
        "status" | "upstream_status" => "RESPONSE_CODE",
        _ => {
            let header = name
                .strip_prefix("http_")
                .or_else(|| name.strip_prefix(AUTH_HEADER))?;
            return Some(format!("REQ({})", header.replace('_', "-")));
        }
    };
    Some(variable.to_owned())
}

fn is_verbatim(byte: u8) -> bool {
    byte.is_ascii_graphic() && byte != b'\\'
}

fn encode(path: &str) -> String {
    let spell = |byte: u8| match is_verbatim(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    path.bytes().map(spell).collect()
}
