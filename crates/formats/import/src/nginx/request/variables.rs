//! Evaluates variables and maps, and turns comparisons into the tests of routes.

use std::rc::Rc;

use super::Request;
use crate::nginx::access::clients;
use crate::nginx::condition::{Paths, Test, any_matches};
use crate::nginx::grading::Approximation;
use crate::nginx::pattern::{Regex, escape};
use crate::nginx::syntax::{DEPTH_MAX, Directive, SCRIPT, pieces};
use crate::nginx::tables::{Keys, host_source, is_address};
use crate::nginx::template::{Part, Template};
use crate::value::unique;

/// `set $a $a$a` doubles a value.
const VALUE_BYTES_MAX: usize = 64 * 1024;
/// The search keeps the tests of this many groups at the end of a table. They rule out the same
/// keys in other tests, and grading needs their outcomes.
const KEPT_GROUPS: usize = 128;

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
            let is_continued = !parts.is_empty() && !value.parts().is_empty();
            parts.extend_from_slice(value.parts());
            self.state.has_rebuilt_target |=
                is_continued && parts == Template::request_uri().parts();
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
            "query_string" => self.variable("args")?,
            _ if (matches!(name, "args" | "is_args") || name.starts_with("arg_"))
                && !self.state.query.is_own_query() =>
            {
                self.changed_query(name)?
            }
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
            "host" | "remote_addr" => Template::variable(name),
            _ => {
                let tables = socket.parent.all("map").chain(socket.parent.all("geo"));
                match tables
                    .filter(|it| it.args.last().is_some_and(|it| is_named(it)))
                    .last()
                {
                    Some(table) => self.look_up(name, table)?,
                    None if !name.starts_with("http_")
                        && !name.starts_with("arg_")
                        && name != "args"
                        && self.state.scope.0.iter().any(|it| sets(it, &is_named)) =>
                    {
                        Template::default()
                    }
                    None => Template::variable(name),
                }
            }
        })
    }

    /// `$args`, `$is_args` or `$arg_name` after a rewrite of the query.
    fn changed_query(&self, name: &str) -> Result<Template, String> {
        let args = self
            .state
            .query
            .strip_prefix("?")
            .unwrap_or_else(|| self.state.query.clone());
        match name {
            _ if name == "args" || args.parts().is_empty() => Ok(args),
            "is_args" if !args.start().is_empty() => Ok("?".into()),
            _ => Err(format!("${name} is not known after the query has changed")),
        }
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
        let value = self.table_entry(table).and_then(|it| self.value(it));
        self.state.maps.pop();
        if table.get("volatile").is_none() {
            self.state.variables.insert(name.to_owned(), value.clone()?);
        }
        value
    }

    fn table_entry(&mut self, table: &'a Directive) -> Result<&'a str, String> {
        let source = self.value(if table.name == "map" {
            table.arg(0)
        } else {
            ""
        })?;
        let groups = self.cx.groups(table)?;
        let subject = String::from_iter(source.parts().iter().map(Part::describe));
        let list = self.search.enter_list(&format!("{table:p} {subject}"));
        for (index, group) in groups.iter().enumerate().skip(list.skipped) {
            let is_match = match &group.keys {
                Keys::Clients(ranges) => self.test(&Test::Client(ranges.clone()))?,
                Keys::Regexes(_, true) if self.is_equal(&source, "")? => false,
                Keys::Names(all) | Keys::Regexes(all, _) => self.matches_any(&source, all)?,
            };
            if !is_match {
                if index + KEPT_GROUPS < groups.len() {
                    self.search.skip(&list, index + 1);
                }
                continue;
            }
            match &group.keys {
                Keys::Regexes(all, _) if all.len() == 1 => self.capture(&source, &all[0]),
                // Which of them matched is not known, and so neither are the groups.
                Keys::Regexes(..) => self.state.variables.extend(
                    ('1'..='9').map(|it| (it.to_string(), Template::variable(&it.to_string()))),
                ),
                _ => {}
            }
            return Ok(group.value);
        }
        Ok(table.all("default").last().map_or("", |it| it.arg(0)))
    }

    /// Compares with a name that may have a wildcard.
    pub(super) fn is_host(&mut self, value: &Template, name: &str) -> Result<bool, String> {
        let regex = self.cx.regex(&host_source(name), true)?;
        self.matches_any(value, &Rc::from([regex]))
    }

    pub(super) fn is_equal(&mut self, value: &Template, text: &str) -> Result<bool, String> {
        match value.parts() {
            [] | [Part::Text(_)] => Ok(value.start() == text),
            [Part::Path, ..] if !text.starts_with('/') => Ok(false),
            [Part::Path] => self.path_matches(value, &Paths::Exact(text.into())),
            [Part::Variable(name)] if name == "remote_addr" => {
                Ok(is_address(text) && self.test(&Test::Client(clients([text])?))?)
            }
            _ if !text.starts_with(value.start()) => Ok(false),
            _ => {
                let regex = self.cx.regex(&format!("^{}$", escape(text)), false)?;
                self.matches_any(value, &Rc::from([regex]))
            }
        }
    }

    /// Also sets the groups, or clears them.
    pub(super) fn is_match(
        &mut self,
        value: &Template,
        source: &str,
        ignores_case: bool,
    ) -> Result<bool, String> {
        let regex = self.cx.regex(source, ignores_case)?;
        let is_match = match value.as_variable() {
            // The file's name ends like the path.
            Some("request_filename") if source.ends_with('$') && !source.contains('/') => {
                let is_match =
                    self.path_matches(&self.state.uri.clone(), &Paths::Regex(regex.clone()))?;
                if self.state.scope.get("alias").is_some() || !is_about_extension(source) {
                    self.approximate(Approximation::FileName, &regex.text, is_match);
                }
                is_match
            }
            _ => self.matches_any(value, &Rc::from([regex.clone()]))?,
        };
        match is_match {
            true => self.capture(value, &regex),
            false => self.clear_groups(),
        }
        Ok(is_match)
    }

    fn path_matches(&mut self, path: &Template, paths: &Paths) -> Result<bool, String> {
        let is_match = self.test_path(path, paths)?;
        self.grade_path_test(paths, is_match);
        Ok(is_match)
    }

    fn matches_any(&mut self, value: &Template, regexes: &Rc<[Rc<Regex>]>) -> Result<bool, String> {
        self.cx
            .spend(regexes.len() * (5 + 20 * value.start().len()))?;
        let part = |name: &str| Test::Part(name.to_owned(), regexes.clone());
        match value.parts() {
            [] | [Part::Text(_)] => any_matches(regexes, value.start()),
            [Part::Variable(name)] => self.variable_matches(name, regexes),
            [Part::Path] if regexes.len() > 1 => {
                let is_match = self.test(&part(":path"))?;
                self.grade_path_test(&Paths::Regex(regexes[0].clone()), is_match);
                Ok(is_match)
            }
            _ if *value == Template::request_uri() && !self.state.has_rebuilt_target => {
                let is_match = self.test(&part(":target"))?;
                self.approximate(Approximation::DotSegments, &regexes[0].text, is_match);
                Ok(is_match)
            }
            parts if parts == [Part::Path] || *value == self.state.uri => {
                regexes.iter().try_fold(false, |found, it| {
                    Ok(found || self.path_matches(value, &Paths::Regex(it.clone()))?)
                })
            }
            parts => Err(format!(
                "a route cannot test {}",
                String::from_iter(parts.iter().map(Part::describe))
            )),
        }
    }

    fn variable_matches(&mut self, name: &str, regexes: &Rc<[Rc<Regex>]>) -> Result<bool, String> {
        let part = match name.split_once('_').unwrap_or((name, "")) {
            ("host", "") => {
                // The server's names often decide it, as for the tests that certbot writes.
                let domains = self.site.domains;
                self.cx.spend(50 * domains.len() * regexes.len())?;
                let outcomes = domains
                    .iter()
                    .map(|it| any_matches(regexes, it).ok().filter(|_| !it.contains('*')));
                if let [Some(outcome)] = unique(outcomes)[..] {
                    return Ok(outcome);
                }
                ":host".to_owned()
            }
            ("request", "method") => match listed_methods(regexes) {
                Some(methods) => {
                    return Ok(!methods.is_empty() && self.test(&Test::Methods(methods))?);
                }
                None => ":method".to_owned(),
            },
            ("args", "") => ":query".to_owned(),
            ("arg", parameter) => format!("?{parameter}"),
            ("http", header) => return self.header_matches(header.replace('_', "-"), regexes),
            _ => return Err(format!("a route cannot test ${name}")),
        };
        self.test(&Test::Part(part, regexes.clone()))
    }

    pub(super) fn reads_underscores(&self) -> bool {
        let scope = self.site.socket.scope(self.site.socket.default);
        [&scope, &self.state.scope].iter().any(|it| {
            it.is_on("underscores_in_headers") || it.text("ignore_invalid_headers") == Some("off")
        })
    }

    fn header_matches(&mut self, name: String, regexes: &Rc<[Rc<Regex>]>) -> Result<bool, String> {
        let is_match = self.test(&Test::Part(name.clone(), regexes.clone()))?;
        if self.reads_underscores()
            && name.contains('-')
            && !matches!(&*name, "user-agent" | "x-forwarded-for")
        {
            self.approximate(Approximation::Underscores, &regexes[0].text, is_match);
        }
        if !matches!(&*name, "cookie" | "host" | "x-forwarded-for") {
            self.approximate(Approximation::Repeated(name), &regexes[0].text, is_match);
        }
        Ok(is_match)
    }

    pub(super) fn clear_groups(&mut self) {
        self.state
            .variables
            .retain(|name, _| name.parse::<u8>().is_err());
    }

    /// Sets `$1` and the named groups.
    pub(super) fn capture(&mut self, subject: &Template, regex: &Rc<Regex>) {
        self.clear_groups();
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
        || block.all("auth_request_set").any(|it| is_named(it.arg(0)))
}

/// The words of `a|b` or `(a|b)`.
fn words(text: &str) -> Option<Vec<&str>> {
    let inner = text.strip_prefix("(?:").or_else(|| text.strip_prefix('('));
    let list = inner.and_then(|it| it.strip_suffix(')')).unwrap_or(text);
    let is_word = |it: &str| !it.is_empty() && it.bytes().all(|it| it.is_ascii_alphanumeric());
    list.split('|')
        .map(|it| is_word(it).then_some(it))
        .collect()
}

/// The methods that match, if the expressions only list some.
fn listed_methods(regexes: &[Rc<Regex>]) -> Option<Vec<String>> {
    let mut methods = Vec::new();
    for regex in regexes {
        let named = words(regex.text.trim_start_matches("(?i)"))?
            .into_iter()
            .map(str::to_ascii_uppercase);
        methods.extend(named.filter(|it| regex.matches(it) == Ok(true)));
    }
    Some(unique(methods))
}

/// Whether an expression is like `\.(a|b)$`, for which the directory makes no difference.
fn is_about_extension(source: &str) -> bool {
    source
        .trim_end_matches('$')
        .split_once(r"\.")
        .is_some_and(|(start, list)| {
            matches!(start, "" | ".*" | "^.*" | "^.*?")
                && (list.starts_with('(') || !list.contains('|'))
                && words(list).is_some()
        })
}
