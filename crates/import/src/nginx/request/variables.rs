//! Evaluates variables and maps, and turns comparisons into the tests of routes.

use std::cmp::Reverse;
use std::rc::Rc;

use serde_json::json;

use super::Request;
use crate::finding::Impact::{Behavior, Routing};
use crate::nginx::access::network;
use crate::nginx::condition::{Paths, Test};
use crate::nginx::pattern::{Regex, escape};
use crate::nginx::syntax::{DEPTH_MAX, Directive, SCRIPT, pieces};
use crate::nginx::template::{Part, Template};
use crate::value::unique;

const METHODS: &str = "GET HEAD POST PUT PATCH DELETE OPTIONS TRACE";
/// `set $a $a$a` doubles a value.
const VALUE_BYTES_MAX: usize = 64 * 1024;
/// What `$host` leaves out of the header.
const HOST_END: &str = r"\.?(?::\d*)?";

impl<'a> Request<'_, 'a> {
    pub(super) fn value(&mut self, text: &str) -> Result<Template, String> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        for piece in pieces(text) {
            let value = match piece.variable {
                Some(name) => self.variable(&name.to_ascii_lowercase())?,
                None => piece.text.into(),
            };
            bytes += value
                .parts()
                .iter()
                .map(|it| it.describe().len())
                .sum::<usize>();
            if bytes > VALUE_BYTES_MAX {
                return Err(format!("a value is longer than {VALUE_BYTES_MAX} bytes"));
            }
            parts.extend_from_slice(value.parts());
        }
        self.cx.spend(10 + bytes)?;
        Ok(Template::from_iter(parts))
    }

    /// A value that must be the same for all requests of the route.
    pub(super) fn text(&mut self, text: &str) -> Result<String, String> {
        let value = self.value(text)?;
        value
            .as_text()
            .map(str::to_owned)
            .ok_or_else(|| format!("{text} depends on the request"))
    }

    fn variable(&mut self, name: &str) -> Result<Template, String> {
        if let Some(value) = self.state.variables.get(name) {
            return Ok(value.clone());
        }
        let (socket, is_named) = (self.site.socket, |text: &str| {
            text.trim_start_matches('$').eq_ignore_ascii_case(name)
        });
        let requires_certificate =
            self.site.listener["tls"]["client_certificate"]["mode"] == "required";
        Ok(match name {
            "uri" | "document_uri" => self.state.uri.clone(),
            "request_uri" => Template::request_uri(),
            "query_string" => Template::variable("args"),
            "content_type" | "content_length" => Template::variable(&format!("http_{name}")),
            "proxy_protocol_addr" => Template::variable("realip_remote_addr"),
            "scheme" => socket.scheme().into(),
            "https" if socket.is_tls => "on".into(),
            "ssl_client_verify" if requires_certificate => "SUCCESS".into(),
            "https" | "ssl_early_data" => Template::default(),
            "server_port" => socket.port.to_string().as_str().into(),
            "server_name" => self
                .server()
                .get("server_name")
                .map_or("", |it| it.arg(0))
                .trim_start_matches('.')
                .into(),
            _ if name.parse::<u8>().is_ok() => Template::default(),
            _ if name.starts_with("http_") || ["host", "remote_addr"].contains(&name) => {
                Template::variable(name)
            }
            _ => {
                let tables = socket.parent.all("map").chain(socket.parent.all("geo"));
                match tables
                    .filter(|it| it.args.last().is_some_and(|it| is_named(it)))
                    .last()
                {
                    Some(table) => self.look_up(name, table)?,
                    None if self.state.scope.0.iter().any(|it| sets(it, &is_named)) => {
                        Template::default()
                    }
                    None => Template::variable(name),
                }
            }
        })
    }

    fn look_up(&mut self, name: &str, table: &'a Directive) -> Result<Template, String> {
        if table.is_closed
            || self.state.maps.len() == DEPTH_MAX
            || self.state.maps.iter().any(|it| it == name)
        {
            return Err(format!(
                "the map of ${name} is incomplete, or depends on itself"
            ));
        }
        self.state.maps.push(name.to_owned());
        let entry = if table.name == "map" {
            self.map_entry(table)
        } else {
            self.geo_entry(table)
        };
        let value = entry.and_then(|it| {
            self.value(
                it.or_else(|| table.get("default"))
                    .map_or("", |it| it.arg(0)),
            )
        });
        self.state.maps.pop();
        self.state.variables.insert(name.to_owned(), value.clone()?);
        value
    }

    fn map_entry(&mut self, map: &'a Directive) -> Result<Option<&'a Directive>, String> {
        let (source, has_hosts) = (self.value(map.arg(0))?, map.get("hostnames").is_some());
        let mut entries = Vec::from_iter(
            map.children()
                .iter()
                .filter(|it| !it.args.is_empty() && it.name != "default"),
        );
        self.cx.spend(5 * entries.len())?;
        entries.sort_by_key(|it| match &it.name {
            key if key.starts_with('~') => (3, Reverse(0)),
            key if has_hosts && key.ends_with('*') => (2, Reverse(key.len())),
            key if has_hosts && key.starts_with(['*', '.']) => (1, Reverse(key.len())),
            _ => (0, Reverse(0)),
        });
        for entry in entries {
            let key = entry.name.strip_prefix('\\').unwrap_or(&entry.name);
            let is_match = match entry.name.strip_prefix('~') {
                Some(regex) => self.is_match(
                    &source,
                    regex.trim_start_matches('*'),
                    regex.starts_with('*'),
                )?,
                None if has_hosts => self.is_host(&source, key)?,
                None if !key.contains(char::is_alphabetic) => self.is_equal(&source, key)?,
                None => self.is_match(&source, &format!("^{}$", escape(key)), true)?,
            };
            if is_match {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    fn geo_entry(&mut self, geo: &'a Directive) -> Result<Option<&'a Directive>, String> {
        if geo.args.len() == 2 && geo.arg(0) != "$remote_addr" {
            return Err("`geo` is converted only for the client's address".to_owned());
        }
        let entries = geo.children().iter().filter(|it| it.name != "default");
        let mut entries = entries
            .map(|it| Ok((network(&it.name)?, it)))
            .collect::<Result<Vec<_>, String>>()?;
        self.cx.spend(10 * entries.len())?;
        entries.sort_by_key(|it| it.0.prefix_len());
        for (network, entry) in entries.into_iter().rev() {
            if self.test(&Test::Client(network))? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Compares with a name that may have a wildcard.
    pub(super) fn is_host(&mut self, value: &Template, name: &str) -> Result<bool, String> {
        let source = match name.strip_prefix('.') {
            Some(bare) => format!(r"^(?:.+\.)?{}$", escape(bare)),
            None => format!("^{}$", escape(name).replace(r"\*", ".+")),
        };
        self.is_match(value, &source, true)
    }

    pub(super) fn is_equal(&mut self, value: &Template, text: &str) -> Result<bool, String> {
        match value.parts() {
            [] | [Part::Text(_)] => Ok(value.start() == text),
            [Part::Path] => self.test_path(value, &Paths::Exact(text.into())),
            [Part::Variable(name)] if name == "remote_addr" => {
                self.test(&Test::Client(network(text)?))
            }
            _ if !text.starts_with(value.start()) => Ok(false),
            _ => self.is_match(value, &format!("^{}$", escape(text)), false),
        }
    }

    pub(super) fn is_match(
        &mut self,
        value: &Template,
        source: &str,
        ignores_case: bool,
    ) -> Result<bool, String> {
        let regex = self.cx.regex(source, ignores_case)?;
        self.cx.spend(5)?;
        let is_match = match value.as_variable() {
            Some("host") => self.host_matches(source, &regex)?,
            // The file's name ends like the path.
            Some("request_filename") if source.ends_with('$') && !source.contains('/') => {
                self.test_path(&self.state.uri.clone(), &Paths::Regex(regex.clone()))?
            }
            Some(name) => self.variable_matches(name, &regex)?,
            None if *value == Template::request_uri() && is_about_path(source) => {
                if !source.starts_with('^') || source.ends_with('$') {
                    self.report(Behavior, "$request_uri is compared without its query");
                }
                self.test(&Test::Path(Paths::Regex(regex.clone())))?
            }
            None if value.as_text().is_some() || *value == self.state.uri => {
                self.test_path(value, &Paths::Regex(regex.clone()))?
            }
            None => {
                return Err(format!(
                    "a route cannot test {}",
                    String::from_iter(value.parts().iter().map(Part::describe))
                ));
            }
        };
        if is_match {
            self.capture(value, &regex);
        }
        Ok(is_match)
    }

    /// The server's names often decide it, as for the tests that certbot writes.
    fn host_matches(&mut self, source: &str, regex: &Regex) -> Result<bool, String> {
        let domains = self.site.domains;
        self.cx.spend(50 * domains.len())?;
        let outcomes = domains
            .iter()
            .map(|it| regex.matches(it).ok().filter(|_| !it.contains('*')));
        if let [Some(outcome)] = unique(outcomes)[..] {
            return Ok(outcome);
        }
        let regex = self
            .cx
            .regex(&source.replace('$', &format!("{HOST_END}$")), true)?;
        self.test(&Test::Header(json!({"name": "host", "regex": regex.text})))
    }

    fn variable_matches(&mut self, name: &str, regex: &Regex) -> Result<bool, String> {
        if name == "request_method" {
            let named = regex
                .text
                .split(|c: char| !c.is_ascii_alphabetic())
                .filter(|it| it.len() > 2);
            let all = METHODS.split(' ').chain(named).map(str::to_ascii_uppercase);
            let methods = unique(all.filter(|it| regex.matches(it) == Ok(true)));
            return Ok(!methods.is_empty() && self.test(&Test::Methods(methods))?);
        }
        if name == "http_x_forwarded_proto" && self.site.listener["trusted_proxies"].is_null() {
            self.report(Routing, super::UNTRUSTED_PROTO);
        }
        let (name, kind): (_, fn(_) -> _) = match name.split_once('_') {
            Some(("http", header)) => (header.replace('_', "-"), Test::Header),
            Some(("arg", parameter)) => (parameter.to_owned(), Test::Query),
            _ => return Err(format!("a route cannot test ${name}")),
        };
        // A missing value counts as empty.
        if regex.matches("") == Ok(true)
            && !self.test(&kind(json!({"name": name, "regex": ".+"})))?
        {
            return Ok(true);
        }
        match &regex.text {
            text if text.is_empty() => Ok(false),
            text if *text == escape(&regex.start) => {
                self.test(&kind(json!({"name": name, "exact": regex.start})))
            }
            text => self.test(&kind(json!({"name": name, "regex": text}))),
        }
    }

    /// Sets `$1` and the named groups.
    pub(super) fn capture(&mut self, subject: &Template, regex: &Rc<Regex>) {
        for (index, name) in regex.groups.iter().enumerate() {
            let group = Template::from(Part::Group(regex.clone(), index + 1));
            let value = match subject
                .strip_prefix(&regex.start)
                .filter(|_| regex.captures_rest)
            {
                Some(rest) => rest,
                None if subject.parts() == [Part::Path] => group,
                None if *subject == Template::request_uri() && regex.captures_rest => {
                    group.then(&Template::query())
                }
                None => Template::variable(&(index + 1).to_string()),
            };
            self.state.variables.insert(name.clone(), value.clone());
            self.state.variables.insert((index + 1).to_string(), value);
        }
    }
}

/// Whether the block sets a variable in some case. In the others it is empty.
fn sets(block: &Directive, is_named: &dyn Fn(&str) -> bool) -> bool {
    block
        .all(SCRIPT)
        .any(|it| (it.name == "set" && is_named(it.arg(0))) || sets(it, is_named))
}

/// Whether an expression for `$request_uri` is about the path, unlike a search for attacks.
fn is_about_path(source: &str) -> bool {
    let start = source.trim_start_matches(['^', '(', '\\']);
    (start.starts_with('/') || (source.ends_with('$') && !source.ends_with(".*$")))
        && !source.contains(['=', '&', '%'])
        && !source.contains(r"\?")
}
