//! Static files: `root`, `alias`, `index` and `try_files`.

pub(super) mod index;
pub(super) mod maintenance;
pub(super) mod merge;
pub(super) mod types;

use serde_json::{Value, json};

use super::{Request, Route, prepend_filters, respond};
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::nginx::condition::{Paths, Test};
use crate::nginx::locations::{forwards, split};
use crate::nginx::pattern::escape;
use crate::nginx::syntax::Directive;
use crate::nginx::template::{Part, Template};
use crate::value::{items, unique};
use types::{FIELDS, extension, type_of};

/// Where nginx's packages resolve a relative `root`.
const PREFIX: &str = "/usr/share/nginx";
/// The candidates for the request's own file and directory.
const PATH: &str = "{path}";
pub(super) const DIRECTORY: &str = "{path}/";

const EARLY_GUARDS: &str =
    "the limits and access rules of the location also apply to requests that name no file";

/// A path on the disk.
struct File {
    root: String,
    path: Template,
}

/// What is tried for a request.
struct Candidates {
    /// What [`PATH`] stands for.
    uri: Template,
    /// In Skein's syntax, but before any `alias`.
    files: Vec<String>,
}

impl<'a> Request<'_, 'a> {
    pub(super) fn serve_files(&mut self, guards: Vec<Value>) -> Result<Route, String> {
        if let Some(index) = self.state.index.clone() {
            return self.serve_index(&index, guards);
        }
        let (scope, try_files) = (self.state.scope.clone(), self.try_files());
        let last = try_files.and_then(|it| it.args.last());
        if let Some(name) = last.filter(|it| it.starts_with('@'))
            && try_files.is_some_and(|it| {
                it.args.len() == 2 && ["/dev/null", "/nonexistent", ""].contains(&it.arg(0))
            })
        {
            let mut route = self.go_to(&name.as_str().into())?;
            prepend_filters(&mut route, guards);
            return Ok(route);
        }
        if self.state.if_missing.is_none()
            && ["root", "alias", "index", "try_files"]
                .iter()
                .all(|it| scope.get(it).is_none())
        {
            if let Some(location) = self.location() {
                self.cx.report(
                    location,
                    Behavior,
                    "there is no `root`, so requests get a 404 instead of nginx's default pages",
                );
            }
            return self.finish(respond(404), guards);
        }
        let candidates = self.candidates()?;
        let Some(file) = self.file(&candidates.uri)? else {
            return self.finish(respond(404), guards);
        };
        let fields = json!({"files": self.settings(&file, &candidates)?, "rewrite": file.path.to_path_change()?});
        let mut route = self.finish(Route::new(fields, file.path), guards)?;
        self.at = try_files
            .or(self.state.if_missing)
            .or_else(|| self.location())
            .unwrap_or(self.at);
        self.detour(|it| it.add_index(&candidates.uri, &mut route));
        self.check_suffixes(&candidates, &route);
        if candidates.uri.as_text().is_some() && self.is_fixed_target(last) {
            self.report_lost_fallback(&candidates, last);
            return Ok(route);
        }
        if candidates.uri.parts() != [Part::Path]
            && candidates.files.iter().any(|it| it == DIRECTORY)
        {
            self.report(Behavior, "a directory's final slash is added to the client's path, instead of the rewritten one");
        }
        let test = self.state.if_missing;
        let Some(next) = self.next_route(last)? else {
            return Ok(route);
        };
        // Unlike `try_files`, an `if` leaves the location before its access rules apply.
        if let Some(test) = test
            && !merge::further_guards(&route, items(&next["filters"])).is_empty()
        {
            self.cx.report(test, Routing, EARLY_GUARDS);
        }
        Ok(self.fall_back(route, next))
    }

    /// A route without files cannot decide an `if` about a file, unless it denies either way.
    pub(super) fn check_file_test(&mut self, route: &Value) -> Result<(), String> {
        let Some(test) = self.state.if_missing.filter(|_| route["files"].is_null()) else {
            return Ok(());
        };
        if route["respond"]["status"] != 403 {
            self.at = test;
            return Err("only a location that serves files can test whether one exists".to_owned());
        } else if self.at.name == "return" || !test.children().iter().all(|it| it.has("break")) {
            // `break` skips a later `return`, but not `deny`.
            self.cx.report(test, Routing, EARLY_GUARDS);
        } else if self
            .page_for(403)
            .and_then(|it| it.args.last())
            .is_some_and(|it| it.starts_with('@') || it.contains("$uri"))
        {
            self.cx.report(test, Routing, "the error page and its content type follow from the client's path, even if that names no file");
        }
        Ok(())
    }

    pub(super) fn try_files(&self) -> Option<&'a Directive> {
        self.state.scope.0.last().copied()?.get("try_files")
    }

    /// nginx serves `$uri.html` whatever protects that path, but the proxy refuses it.
    fn check_suffixes(&mut self, candidates: &Candidates, route: &Value) {
        let suffixes = candidates
            .files
            .iter()
            .filter_map(|it| it.strip_prefix(PATH));
        for suffix in suffixes.filter(|it| it.len() > 1 && candidates.uri.as_text().is_none()) {
            let path = format!("{}-{suffix}", self.search.region.paths.start());
            let is_protected = self.detour(|it| {
                it.state.uri = path.as_str().into();
                it.locate()?;
                let mut guards = it.guards()?;
                guards.retain(|it| it.get("rate_limit").is_none());
                let other = json!({"filters": guards});
                let scope = &it.state.scope;
                let refuses = it.location().is_some_and(|it| {
                    it.children()
                        .iter()
                        .any(|it| it.name == "return" && it.arg(0).starts_with(['4', '5']))
                });
                Ok::<_, String>(
                    refuses
                        || scope.get("internal").is_some()
                        || !merge::further_guards(&other, items(&route["filters"])).is_empty(),
                )
            });
            if is_protected == Ok(true) {
                self.report(Routing, &format!("another location protects the files that end in {suffix}, so they get a 403 here"));
            }
        }
    }

    /// `last` is the last argument of `try_files`.
    fn is_fixed_target(&self, last: Option<&String>) -> bool {
        let is_file = |path: &str| path.contains('.') || path.ends_with('/');
        let is_upstream =
            |it: &Directive| it.arg(0).starts_with('@') && it.args.first() == last && forwards(it);
        self.state.is_internal
            && self.state.uri.as_text().is_some_and(is_file)
            && (self.state.is_error_page || !self.server().all("location").any(is_upstream))
    }

    fn report_lost_fallback(&mut self, candidates: &Candidates, last: Option<&String>) {
        let is_tried = candidates.uri.as_text().is_some_and(|it| it.ends_with('/'))
            || candidates.files.iter().any(|it| it == PATH);
        if !is_tried && last.is_some_and(|it| it.starts_with('@')) {
            self.report(Routing, "the fixed target of an internal redirect is not among the files to try, and does not reach the named location");
        } else if last.is_some_and(|it| it != "=404") {
            self.report(Behavior, "if the fixed target of an internal redirect is missing, no further fallback is tried");
        }
    }

    fn settings(&mut self, file: &File, candidates: &Candidates) -> Result<Value, String> {
        let mut tried = Vec::new();
        for name in &candidates.files {
            if name.starts_with(PATH) {
                tried.push(json!({"file": name}));
            } else if let Some(fixed) = self.file(&name.as_str().into())? {
                let whole = fixed.path.as_text().map(|it| format!("{}{it}", fixed.root));
                let path = whole.as_ref().and_then(|it| it.strip_prefix(&file.root));
                let path = path.filter(|it| it.starts_with('/') && !it.ends_with('/'));
                tried.push(json!({"file": path.ok_or_else(|| format!("{name} is not a file below the root"))?}));
            }
        }
        let scope = &self.state.scope;
        let modules = [("brotli_static", "br"), ("gzip_static", "gzip")];
        let encodings = Vec::from_iter(
            modules
                .iter()
                .filter(|it| scope.unless_off(it.0).is_some())
                .map(|it| it.1),
        );
        let mut files = json!({"root": file.root, "candidates": tried, "index": null, "precompressed": (!encodings.is_empty()).then_some(encodings)});
        let mut types = self.type_fields()?;
        if candidates.uri == self.state.uri && candidates.files.iter().any(|it| it == PATH) {
            self.type_by_request(file, &mut types);
        }
        for field in FIELDS {
            files[field] = types[field].take();
        }
        Ok(files)
    }

    /// nginx takes the extension from the request's path, which an `alias` need not keep.
    fn type_by_request(&mut self, file: &File, types: &mut Value) {
        let Some((block, alias)) = self.root_directive().filter(|it| it.1.name == "alias") else {
            return;
        };
        let ((modifier, pattern), (_, end)) = (split(block), file.path.split_end());
        let requested = match self.state.uri.as_text() {
            _ if end.ends_with('/') => return,
            Some(path) => Some(path),
            None if modifier.starts_with('~')
                && end.is_empty()
                && pattern.trim_end_matches('$').ends_with(')') =>
            {
                return;
            }
            None if modifier.starts_with('~') => pattern.strip_suffix('$').filter(|it| {
                it.rsplit(['.', '/'])
                    .next()
                    .is_some_and(|it| it.chars().all(|c| c.is_alphanumeric() || c == '-'))
            }),
            None if end.is_empty() => return,
            None => Some(match &self.search.region.paths {
                Paths::Exact(path) => &**path,
                _ => pattern,
            }),
        };
        if requested.is_some_and(|it| extension(it) == extension(end)) {
            return;
        }
        match requested
            .and_then(|it| type_of(types, it))
            .map(str::to_owned)
        {
            Some(only) => *types = json!({"builtin_types": false, "default_type": only}),
            None => self.cx.report(
                alias,
                Security,
                "the content type follows from the file's name, instead of the request's path",
            ),
        }
    }

    fn candidates(&mut self) -> Result<Candidates, String> {
        let (uri, mut files, mut pattern) = (self.state.uri.clone(), Vec::new(), None);
        let Some(directive) = self.try_files() else {
            let needs_file = self
                .state
                .if_missing
                .is_some_and(|it| it.args.iter().any(|it| it.ends_with("!-f")));
            files.push(PATH.to_owned());
            files.extend((!needs_file).then(|| DIRECTORY.to_owned()));
            return Ok(Candidates { uri, files });
        };
        self.at = directive;
        let names = directive.args.split_last().map_or(&[][..], |it| it.1);
        // Before the last argument, these are the names of files that do not exist.
        for text in names
            .iter()
            .filter(|it| !it.is_empty() && !it.starts_with(['=', '@']) && !it.contains('?'))
        {
            if text.contains("$uri$args") {
                self.report(Behavior, "the query is not part of the file's name");
            }
            let text = text
                .replace("${uri}", "$uri")
                .replace("$uri$args", "$uri")
                .replace("/$uri", "$uri");
            let Some(dollar) = text.rfind('$') else {
                files.push(format!("/{}", text.trim_start_matches('/')));
                continue;
            };
            let (base, suffix) = text.split_at(
                text[dollar..]
                    .find(['/', '.'])
                    .map_or(text.len(), |at| dollar + at),
            );
            if *pattern.get_or_insert_with(|| base.to_owned()) != base
                || (suffix.len() > 1 && suffix.ends_with('/'))
            {
                return Err("the files to try must differ only in their endings".to_owned());
            }
            files.push(format!("{PATH}{suffix}"));
        }
        if files.is_empty() {
            return Err("there is no file to try".to_owned());
        }
        let uri = pattern.map_or(Ok(uri), |it| self.value(&it))?;
        Ok(Candidates {
            uri,
            files: unique(files),
        })
    }

    /// The block with the `root` or `alias` that applies, and that directive.
    fn root_directive(&self) -> Option<(&'a Directive, &'a Directive)> {
        let mut blocks = self.state.scope.0.iter().copied().rev();
        blocks.find_map(|it| Some((it, it.get("alias").or_else(|| it.get("root"))?)))
    }

    /// `None` if the path is outside the directory of an `alias`.
    fn file(&mut self, uri: &Template) -> Result<Option<File>, String> {
        let Some((block, directive)) = self.root_directive() else {
            return Ok(Some(File {
                root: format!("{PREFIX}/html"),
                path: uri.clone(),
            }));
        };
        self.at = directive;
        let (modifier, prefix) = split(block);
        let has_extension = |path: &str| {
            path.rsplit('/')
                .next()
                .is_some_and(|it| it.rfind('.') > Some(0))
        };
        let (mut root, path) = if directive.name == "root" {
            (self.text(directive.arg(0))?, uri.clone())
        } else if self.state.is_rewritten || self.state.keeps_prefix {
            return Err(
                "nginx fails with a 500 if `alias` follows a `rewrite` with `break`".to_owned(),
            );
        } else if !matches!(modifier, "" | "^~")
            || (has_extension(prefix) && has_extension(directive.arg(0)))
        {
            let mut whole = self.value(directive.arg(0))?;
            let has_group = (1..=9).any(|it| directive.arg(0).contains(&format!("${it}")));
            if has_group && whole.as_text().is_some() && self.state.uri.as_text().is_none() {
                self.report(
                    Routing,
                    "a later regular expression empties the location's groups; use a named group",
                );
            }
            if *uri != self.state.uri {
                whole = whole.then(uri);
            }
            let root = whole.start().rsplit_once('/').map_or("", |it| it.0);
            (
                root.to_owned(),
                whole.strip_prefix(root).unwrap_or_default(),
            )
        } else {
            let root = self.text(directive.arg(0))?;
            let Some(path) = self.below_alias(block, uri)? else {
                return Ok(None);
            };
            (root, path)
        };
        if !root.starts_with('/') {
            self.report(
                Behavior,
                &format!("the relative path is taken to be below {PREFIX}"),
            );
            root = format!("{PREFIX}/{root}");
        }
        let names = root.split('/').filter(|it| !matches!(*it, "" | "."));
        let root = String::from_iter(names.flat_map(|it| ["/", it]));
        self.report(
            Behavior,
            &format!(
                "nodes need --files-root {root} or a directory above it, and serve no hidden files"
            ),
        );
        self.report(Behavior, "methods other than GET and HEAD get a 405 even if the file is missing, and a path with an escaped slash or a backslash names no file");
        Ok(Some(File { root, path }))
    }

    fn below_alias(
        &mut self,
        location: &Directive,
        uri: &Template,
    ) -> Result<Option<Template>, String> {
        let prefix = split(location).1;
        let rest = if let Some(text) = uri.as_text() {
            text.strip_prefix(prefix)
                .unwrap_or(text)
                .trim_start_matches('/')
                .into()
        } else if prefix.ends_with('/') || uri.parts() != [Part::Path] {
            self.after_prefix(Some(location), uri)?
        } else if self.test_path(uri, &Paths::Prefix(format!("{prefix}/").into()))?
            || self.test_path(uri, &Paths::Exact(prefix.into()))?
        {
            Part::Group(
                self.cx
                    .regex(&format!("^{}/?(.*)", escape(prefix)), false)?,
                1,
            )
            .into()
        } else {
            return Ok(None);
        };
        Ok(Some(Template::from("/").then(&rest)))
    }

    /// The route of the requests that name no file; `None` if they get a 404.
    fn next_route(&mut self, last: Option<&String>) -> Result<Option<Route>, String> {
        if let Some(block) = self.state.if_missing.take() {
            return self
                .detour(|it| it.enter_if(block).and_then(|flow| it.after_script(flow)))
                .map(Some);
        }
        match last.map_or("=404", String::as_str) {
            "=404" => {
                let next = self.replacement(404)?;
                // Without `try_files`, other methods get a 405 before the file is looked up.
                let methods = Test::Methods(["GET", "HEAD", "POST"].map(str::to_owned).into());
                let forwards = next.as_ref().is_some_and(|it| it["to"].is_string());
                let is_refused = last.is_none() && forwards && !self.test(&methods)?;
                Ok(next.filter(|_| !is_refused))
            }
            "=403" => self
                .detour(|it| it.finish(respond(403), Vec::new()))
                .map(Some),
            // With `$uri/`, nginx adds slashes until it gives up with a 500.
            status if status.starts_with('=') || status == "$uri/" => {
                self.report(Routing, "a request that names no file gets a 404");
                Ok(None)
            }
            target => {
                let target = self.value(target)?;
                self.detour(|it| it.go_to(&target)).map(Some)
            }
        }
    }
}
