//! The rewrite module: `set`, `if`, `rewrite`, `return` and `break`.

use std::collections::BTreeMap;

use proxy_config::{HostPort, PathText};
use serde_json::json;

use super::files::index::Index;
use super::{Flow, Request, Route, respond};
use crate::finding::Impact::Behavior;
use crate::nginx::condition::Paths;
use crate::nginx::grading::Approximation;
use crate::nginx::pattern::escape;
use crate::nginx::rules::may_skip;
use crate::nginx::syntax::{Directive, SCRIPT};
use crate::nginx::template::{Part, Template};
use crate::value::without_defaults;

/// nginx's `types` if the config has none, and then the usual types of texts in `mime.types`.
const TYPES: [(&str, &str); 8] = [
    ("html", "text/html"),
    ("gif", "image/gif"),
    ("jpg", "image/jpeg"),
    ("txt", "text/plain"),
    ("json", "application/json"),
    ("xml", "text/xml"),
    ("js", "application/javascript"),
    ("css", "text/css"),
];
/// The most extensions that each get a route for one `return`.
const EXTENSIONS_MAX: usize = 16;

impl<'a> Request<'_, 'a> {
    pub(super) fn script(&mut self, block: &'a Directive) -> Result<Flow, String> {
        let mut next = 0;
        while let Some(directive) = block.nth(SCRIPT, next) {
            next += 1;
            let previous = std::mem::replace(&mut self.at, directive);
            let flow = match &*directive.name {
                "if" if self.holds(directive)? => self.enter_if(directive)?,
                "rewrite" if let Some(rule) = self.find_rule(block, &mut next)? => {
                    self.rewrite(rule)?
                }
                "return" => Flow::Reply(self.reply(directive)?),
                "break" => Flow::Break,
                name => {
                    if name == "set" {
                        self.set(directive)?;
                    }
                    self.at = previous;
                    continue;
                }
            };
            if !matches!(flow, Flow::Next) {
                return Ok(flow);
            }
        }
        Ok(Flow::Next)
    }

    /// Tries the consecutive `rewrite` rules from the one before `next`, and moves `next` past those
    /// that it has tried. Returns the first that matches.
    fn find_rule(
        &mut self,
        block: &'a Directive,
        next: &mut usize,
    ) -> Result<Option<&'a Directive>, String> {
        if may_skip() && !self.state.uri.start().is_empty() {
            return self.find_rule_by_start(block, next);
        }
        let (first, uri) = (*next - 1, self.state.uri.clone());
        let rules = self.search.enter_rules();
        *next = first + rules.failed;
        if rules.failed > 0 {
            self.cx.grading.repeat(rules.id);
            self.clear_groups();
        }
        while let Some(rule) = block.nth(SCRIPT, *next).filter(|it| it.name == "rewrite") {
            *next += 1;
            self.at = rule;
            self.cx.grading.begin_rule();
            if self.is_match(&uri, rule.arg(0), false)? {
                return Ok(Some(rule));
            }
            if may_skip() && self.search.pass_over(&rules, *next - first) {
                self.cx.grading.keep_rule(rules.id);
            }
        }
        Ok(None)
    }

    /// Like [`Self::find_rule`], for a path whose start is known. That alone fails most rules.
    fn find_rule_by_start(
        &mut self,
        block: &'a Directive,
        next: &mut usize,
    ) -> Result<Option<&'a Directive>, String> {
        let uri = self.state.uri.clone();
        // The tests of a fixed text are exact.
        let is_graded = uri.as_text().is_none();
        let index = self.state.index.as_ref();
        let index = index.filter(|it| is_graded && it.path() == uri);
        let lists = self.cx.rule_lists(block, index.map(Index::name));
        let list = &lists[lists.partition_point(|it| it.first < *next) - 1];
        let mut untested = *next - 1 - list.first;
        let mut candidates = list.candidates(uri.start(), untested);
        candidates.push(list.rules.len());
        for candidate in candidates {
            if untested < candidate {
                self.clear_groups();
                let slashes = self.keeps_slashes().then_some(Approximation::MergedSlashes);
                let kinds = [Approximation::LineFeed].into_iter().chain(slashes);
                for kind in kinds.filter(|_| is_graded) {
                    self.cx
                        .grading
                        .record_gap(&list.rules, untested..candidate, kind);
                }
            }
            let Some(rule) = list.rules.get(candidate) else {
                break;
            };
            untested = candidate + 1;
            self.at = rule.at;
            if self.is_match(&uri, rule.at.arg(0), false)? {
                *next = list.first + untested;
                return Ok(Some(rule.at));
            }
        }
        *next = list.first + list.rules.len();
        Ok(None)
    }

    fn set(&mut self, directive: &Directive) -> Result<(), String> {
        let name = directive
            .arg(0)
            .trim_start_matches('$')
            .to_ascii_lowercase();
        let value = self.value(directive.arg(1))?;
        if name == "args" {
            self.state.query =
                Template::from(if value.parts().is_empty() { "" } else { "?" }).then(&value);
        } else {
            self.state.variables.insert(name, value);
        }
        Ok(())
    }

    /// The settings of only the last `if` that holds apply.
    pub(super) fn enter_if(&mut self, block: &'a Directive) -> Result<Flow, String> {
        if block.is_closed {
            return Ok(Flow::Reply(respond(503)));
        }
        self.state.scope.0.pop_if(|it| it.name == "if");
        self.state.scope.0.push(block);
        self.script(block)
    }

    fn holds(&mut self, block: &'a Directive) -> Result<bool, String> {
        let mut words = Vec::from_iter(block.args.iter().map(String::as_str));
        let invalid = "the condition is not in parentheses";
        let last = words
            .pop()
            .and_then(|it| it.strip_suffix(')'))
            .ok_or(invalid)?;
        words.extend(Some(last).filter(|it| !it.is_empty()));
        let first = words
            .first()
            .and_then(|it| it.strip_prefix('('))
            .ok_or(invalid)?;
        words[0] = first;
        match words[usize::from(first.is_empty())..] {
            [name] => {
                let value = self.value(name)?;
                Ok(!self.is_equal(&value, "")? && !self.is_equal(&value, "0")?)
            }
            ["!-f" | "!-e", "$request_filename"] if self.state.if_missing.is_none() => {
                self.state.if_missing = self.state.uri.as_text().is_none().then_some(block);
                Ok(false)
            }
            ["-f", name] => self.file_exists(block, name),
            [name, operator @ ("=" | "!="), text] => {
                let (value, text) = (self.value(name)?, self.text(text)?);
                Ok(self.is_equal(&value, &text)? == (operator == "="))
            }
            [name, operator @ ("~" | "~*" | "!~" | "!~*"), source] => {
                let value = self.value(name)?;
                Ok(self.is_match(&value, source, operator.ends_with('*'))?
                    != operator.starts_with('!'))
            }
            _ => Err("a route cannot test this condition".to_owned()),
        }
    }

    fn rewrite(&mut self, directive: &Directive) -> Result<Flow, String> {
        let (text, flag) = (directive.arg(1), directive.arg(2));
        let (path, mut query) = self
            .value(text.strip_suffix('?').unwrap_or(text))?
            .split_before('?');
        if !text.ends_with('?') && !self.state.query.parts().is_empty() {
            query = match query.parts() {
                [] => self.state.query.clone(),
                _ if query.is_own_query() => {
                    self.report(
                        Behavior,
                        "the query is sent once, where nginx appends it a second time",
                    );
                    query
                }
                _ => query.then(&"&".into()).then(&self.value("$args")?),
            };
        }
        if matches!(flag, "permanent" | "redirect")
            || ["http://", "https://"]
                .iter()
                .any(|it| path.start().starts_with(it))
        {
            let status = if flag == "permanent" { 301 } else { 302 };
            return self.redirect(status, &path.then(&query)).map(Flow::Reply);
        }
        // nginx takes these for a part of the path, and escapes them.
        if directive.arg(1).contains("$request_uri")
            || path.parts().iter().any(|it| it.describe().contains('%'))
        {
            return Err("a rewritten path cannot contain $request_uri or `%`".to_owned());
        }
        (self.state.uri, self.state.query) = (path, query);
        (self.state.is_rewritten, self.state.is_internal) = (true, true);
        Ok(match flag {
            "last" => Flow::Last,
            "break" => Flow::Break,
            _ => Flow::Next,
        })
    }

    fn reply(&mut self, directive: &Directive) -> Result<Route, String> {
        let (status, text) = match directive.arg(0).parse() {
            Ok(status) => (status, directive.arg(1)),
            Err(_) => (302, directive.arg(0)),
        };
        if matches!(status, 301..=303 | 307 | 308) && !text.is_empty() {
            let url = self.value(text)?;
            return self.redirect(status, &url);
        } else if status == 444 {
            self.report(Behavior, "the client gets an empty response with the status 444, instead of a closed connection");
        }
        let page_status = self
            .state
            .page_status
            .filter(|_| status < 400 || !text.is_empty());
        let status = page_status.unwrap_or(status);
        let (mut route, body) = (respond(status), self.text(text)?);
        if !body.is_empty() && !matches!(status, 204 | 205 | 304) {
            let content_type = self.reply_type()?;
            route["respond"]["body"] = json!(body);
            route["respond"]["headers"] = json!({"content-type": content_type});
        }
        Ok(route)
    }

    /// nginx chooses the type of a fixed text by the path's extension, as for a file.
    fn reply_type(&mut self) -> Result<&'a str, String> {
        let (scope, uri) = (self.state.scope.clone(), self.state.uri.clone());
        let (blocks, mut types) = (scope.all("types"), BTreeMap::<&'a str, &'a str>::new());
        let default = scope.text("default_type").unwrap_or("text/plain");
        let mut is_complete = true;
        types.extend(
            TYPES
                .into_iter()
                .take(if blocks.is_empty() { 3 } else { 0 }),
        );
        for entry in blocks.into_iter().flat_map(Directive::children) {
            types.extend(
                entry
                    .args
                    .iter()
                    .map(|it| (it.as_str(), entry.name.as_str())),
            );
            // This stands for a `mime.types` that is not in the input.
            if entry.args.is_empty() {
                is_complete = false;
                types = TYPES.into_iter().chain(types).collect();
            }
        }
        types.retain(|_, it| *it != default);
        let is_fixed =
            uri.as_text().is_some() || matches!(self.search.region.paths, Paths::Exact(_));
        if !is_fixed
            && (!is_complete
                || types.len() > EXTENSIONS_MAX
                || self.state.is_error_page
                || uri.as_prefix_change().is_none())
        {
            let path = self
                .location()
                .and_then(|it| it.args.last())
                .map_or("", String::as_str);
            types.retain(|extension, _| path.contains('.') && path.contains(*extension));
            self.report(
                Behavior,
                "the text has the default type, unless the location names the path's extension",
            );
        }
        for (extension, content_type) in types {
            let regex = self
                .cx
                .regex(&format!(r"[^/]\.{}$", escape(extension)), true)?;
            if self.test_path(&uri, &Paths::Regex(regex))? {
                return Ok(content_type);
            }
        }
        Ok(default)
    }

    pub(super) fn redirect(&mut self, status: u16, url: &Template) -> Result<Route, String> {
        if url.parts().iter().any(|it| matches!(it, Part::Group(..))) {
            self.report(
                Behavior,
                "a redirect keeps the escapes and repeated slashes of the client's path",
            );
        }
        let mut route = respond(status);
        let scope = &self.state.scope;
        let is_relative = scope.get("absolute_redirect").is_some()
            && !scope.is_on("absolute_redirect")
            && url.as_text().is_some_and(|it| it.starts_with('/'));
        if !is_relative && let Some(redirect) = self.derived_redirect(status, url) {
            return Ok(redirect);
        } else if let Some(text) = url.as_text() {
            route["respond"]["headers"] = json!({"location": text});
            route.location = Some(url.clone());
        } else {
            route.set_response_header("location", url.to_header()?);
        }
        Ok(route)
    }

    /// A route with a `redirect`, if one can express the URL.
    fn derived_redirect(&self, status: u16, url: &Template) -> Option<Route> {
        let (url, query) = url.split_before('?');
        let absolute = ["http", "https"]
            .into_iter()
            .find_map(|it| Some((it, url.strip_prefix(&format!("{it}://"))?)));
        let (authority, path) = match &absolute {
            Some((_, rest)) => rest.split_before('/'),
            None => (Template::variable("http_host"), url),
        };
        let is_path = path
            .as_text()
            .is_none_or(|it| it.is_empty() || it.parse::<PathText>().is_ok());
        if !is_path
            || !(query.parts().is_empty() || query.is_own_query())
            || path.start().starts_with("//")
            || path.start().contains('#')
        {
            return None;
        }
        let mut fields = path.to_path_change().ok()?;
        fields["scheme"] = json!(absolute.map(|it| it.0));
        fields["strip_query"] = json!(query.parts().is_empty());
        let (name, end) = authority.split_end();
        match (name.as_variable(), end, self.site.domains) {
            (Some("http_host"), "", _) => {}
            (Some("host"), "", _) => fields["strip_port"] = json!(true),
            (Some("host"), port, _) => {
                fields["port"] = json!(port.strip_prefix(':')?.parse::<u16>().ok()?)
            }
            (.., [only])
                if authority == Template::from("www.").then(&Template::variable("host"))
                    && !only.contains('*') =>
            {
                fields["host"] = json!(format!("www.{only}"))
            }
            _ => {
                fields["host"] = json!(
                    authority
                        .as_text()
                        .filter(|it| it.parse::<HostPort>().is_ok())?
                )
            }
        }
        fields["code"] = json!(status);
        let fields = json!({"redirect": without_defaults(fields)});
        Some(Route::new(fields, path))
    }
}
