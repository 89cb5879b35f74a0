//! Static files: `root`, `alias`, `index` and `try_files`.

use serde_json::{Map, Value, json};

use super::{Request, prepend_filters, respond};
use crate::finding::Impact::{Behavior, Routing};
use crate::nginx::condition::{Paths, Test};
use crate::nginx::locations::{forwards, split};
use crate::nginx::pattern::escape;
use crate::nginx::syntax::Directive;
use crate::nginx::template::{Part, Template};
use crate::value::{unique, without_defaults};

/// Where nginx's packages resolve a relative `root`.
const PREFIX: &str = "/usr/share/nginx";

/// A path on the disk.
struct File {
    root: String,
    path: Template,
}

/// What is tried for a request.
#[derive(Default)]
struct Candidates {
    uri: Template,
    extensions: Vec<String>,
    index: Vec<String>,
    /// A fixed file, which is served from the same location.
    fallback: Option<Template>,
}

impl<'a> Request<'_, 'a> {
    pub(super) fn serve_files(&mut self, guards: Vec<Value>) -> Result<Value, String> {
        let scope = self.state.scope.clone();
        let try_files = scope.0.last().copied().and_then(|it| it.get("try_files"));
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
        let candidates = self.candidates(try_files)?;
        let Some(file) = self.file(&candidates.uri)? else {
            return self.finish(respond(404), guards);
        };
        let route = json!({"files": self.settings(&file, &candidates), "rewrite": file.path.to_path_change()?});
        let mut route = self.finish(route, guards)?;
        // The fixed target of a fallback or an error page is taken to exist.
        if candidates.uri.as_text().is_some() && self.is_fixed_target(last) {
            return Ok(route);
        }
        self.at = try_files.or(self.state.if_missing).unwrap_or(self.at);
        if let Some(next) = self.next_route(&candidates, last, &route)? {
            route = self.fall_back(route, next, &file)?;
        }
        self.use_index_location(&candidates, &mut route)?;
        Ok(route)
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

    fn settings(&self, file: &File, candidates: &Candidates) -> Value {
        let (scope, mut types) = (&self.state.scope, Map::new());
        for entry in scope.all("types").into_iter().flat_map(Directive::children) {
            types.extend(entry.args.iter().map(|it| (it.clone(), json!(entry.name))));
        }
        let modules = [("brotli_static", "br"), ("gzip_static", "gzip")];
        let encodings = Vec::from_iter(
            modules
                .iter()
                .filter(|it| scope.unless_off(it.0).is_some())
                .map(|it| it.1),
        );
        let mut files = without_defaults(
            json!({"root": file.root, "extensions": candidates.extensions, "precompressed": encodings, "content_types": types}),
        );
        if candidates.index != ["index.html"] {
            files["index"] = json!(unique(&candidates.index));
        }
        files
    }

    fn candidates(&mut self, try_files: Option<&'a Directive>) -> Result<Candidates, String> {
        let Some(directive) = try_files else {
            return Ok(Candidates {
                uri: self.state.uri.clone(),
                index: self.index_names()?,
                ..Candidates::default()
            });
        };
        let (mut all, mut pattern) = (Candidates::default(), None);
        self.at = directive;
        let names = directive.args.split_last().map_or(&[][..], |it| it.1);
        // Before the last argument, these are the names of files that do not exist.
        for text in names
            .iter()
            .filter(|it| !it.starts_with(['=', '@']) && !it.contains('?'))
        {
            if text.contains("$uri$args") {
                self.report(Behavior, "the query is not part of the file's name");
            }
            let text = text
                .replace("${uri}", "$uri")
                .replace("$uri$args", "$uri")
                .replace("/$uri", "$uri");
            let Some(dollar) = text.rfind('$') else {
                all.fallback = Some(format!("/{}", text.trim_start_matches('/')).as_str().into());
                break;
            };
            let (base, suffix) = text.split_at(
                text[dollar..]
                    .find(['/', '.'])
                    .map_or(text.len(), |at| dollar + at),
            );
            match suffix.split_at(suffix.len().min(1)) {
                _ if *pattern.get_or_insert_with(|| base.to_owned()) != base => {
                    return Err("the files to try must differ only in their endings".to_owned());
                }
                ("/", "") => all.index.extend(self.index_names()?),
                ("/", name) => {
                    self.report(
                        Behavior,
                        "a directory is first redirected to its path with a final slash",
                    );
                    all.index.push(name.to_owned());
                }
                (".", extension) => all.extensions.push(extension.to_owned()),
                _ => {}
            }
        }
        all.uri = match pattern {
            Some(pattern) => self.value(&pattern)?,
            None => all
                .fallback
                .take()
                .filter(|_| names.len() == 1)
                .ok_or("a fixed file cannot be tried before others")?,
        };
        Ok(all)
    }

    /// Leaves out a name such as `index.php` that nginx forwards, whose source must not be served.
    fn index_names(&mut self) -> Result<Vec<String>, String> {
        let (directives, mut names) = (self.state.scope.all("index"), Vec::new());
        for (directive, name) in directives
            .iter()
            .flat_map(|it| it.args.iter().map(move |name| (it, name)))
        {
            let is_forwarded = self.detour(|it| {
                (it.state.uri, it.state.redirects) =
                    (format!("{}{name}", it.directory()).as_str().into(), 0);
                it.locate().map(|_| {
                    it.location()
                        .is_some_and(|it| forwards(it) && split(it).0.starts_with('~'))
                })
            })?;
            match is_forwarded || name.contains('$') {
                true => self.cx.report(
                    directive,
                    Routing,
                    &format!("{name} is not a static file, and is not tried"),
                ),
                false => names.push(name.trim_start_matches('/').to_owned()),
            }
        }
        names.extend(directives.is_empty().then(|| "index.html".to_owned()));
        Ok(names)
    }

    /// The location's own directory, with a final slash.
    fn directory(&self) -> String {
        let prefix = self
            .location()
            .map(split)
            .filter(|it| !it.0.starts_with(['~', '@']))
            .map_or("", |it| it.1);
        format!("{}/", prefix.trim_end_matches('/'))
    }

    /// `None` if the path is outside the directory of an `alias`.
    fn file(&mut self, uri: &Template) -> Result<Option<File>, String> {
        let mut blocks = self.state.scope.0.iter().copied().rev();
        let Some((block, directive)) =
            blocks.find_map(|it| Some((it, it.get("alias").or_else(|| it.get("root"))?)))
        else {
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
        } else if !matches!(modifier, "" | "^~")
            || (has_extension(prefix) && has_extension(directive.arg(0)))
        {
            let mut whole = self.value(directive.arg(0))?;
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
    fn next_route(
        &mut self,
        candidates: &Candidates,
        last: Option<&String>,
        route: &Value,
    ) -> Result<Option<Value>, String> {
        if let Some(block) = self.state.if_missing.take() {
            return self
                .detour(|it| it.enter_if(block).and_then(|flow| it.after_script(flow)))
                .map(Some);
        }
        if let Some(uri) = &candidates.fallback
            && let Some(file) = self.file(uri)?
        {
            let mut next = route.clone();
            (next["files"]["root"], next["rewrite"]) =
                (json!(file.root), file.path.to_path_change()?);
            return Ok(Some(next));
        }
        match last.map_or("=404", String::as_str) {
            "=404" => self.replacement(404),
            status if status.starts_with('=') => {
                self.report(Behavior, "a request that names no file gets a 404");
                Ok(None)
            }
            // nginx adds slashes until it finds an index or gives up.
            "$uri/" => {
                let mut next = route.clone();
                next["files"]["index"] = json!(self.index_names()?);
                Ok(Some(next))
            }
            target => {
                let target = self.value(target)?;
                self.detour(|it| it.go_to(&target)).map(Some)
            }
        }
    }

    /// Merges the route for missing files into that for the files.
    fn fall_back(
        &mut self,
        mut route: Value,
        mut next: Value,
        file: &File,
    ) -> Result<Value, String> {
        let filters = route["filters"].as_array().cloned().unwrap_or_default();
        let same_path = ["path", "path_regex"].iter().all(|it| {
            route["rewrite"].get(it) == next.get("rewrite").and_then(|rewrite| rewrite.get(it))
        });
        let guards = |route: &Value| {
            route["filters"].as_array().map_or(0, |it| {
                it.iter().filter(|it| it.get("compress").is_none()).count()
            })
        };
        prepend_filters(&mut next, filters);
        if guards(&next) != guards(&route) {
            self.report(
                Routing,
                "the limits and access rules of the fallback also apply to the files",
            );
        }
        if next["respond"]["status"] == 404 {
            return Ok(route);
        } else if same_path && next["files"]["root"] == file.root {
            return Ok(next);
        } else if same_path && next["to"].is_string() && next["files"].is_null() {
            if ["response", "response_on_success"]
                .iter()
                .any(|it| route["headers"][it] != next["headers"][it])
            {
                self.report(
                    Behavior,
                    "the files get the response headers of the upstream's location",
                );
            }
            next["files"] = route["files"].take();
            return Ok(next);
        }
        let fallback = next["files"]["root"]
            .as_str()
            .zip(next["rewrite"]["path"].as_str())
            .map(|(root, path)| format!("{root}{path}"));
        let Some(path) = fallback
            .as_ref()
            .and_then(|it| it.strip_prefix(&file.root))
            .filter(|it| it.starts_with('/'))
        else {
            self.report(Routing, "the fallback must be a file below the same root, or an upstream with the same path; a request that names no file gets a 404");
            return Ok(route);
        };
        let index = next["files"]["index"][0].as_str().unwrap_or("index.html");
        route["files"]["fallback"] = json!(format!(
            "{path}{}",
            if path.ends_with('/') { index } else { "" }
        ));
        route["filters"] = next["filters"].take();
        if route["headers"] != next["headers"] {
            self.report(Behavior, "the headers of the fallback's location apply to the paths without an extension, whether or not they name a file");
            let regex = self.cx.regex("/[^./]*$", false)?;
            if self.test(&Test::Path(Paths::Regex(regex))) == Ok(true) {
                route["headers"] = next["headers"].take();
            }
        }
        Ok(route)
    }

    /// nginx serves `/` from the location of `/index.html`, which often has other headers.
    fn use_index_location(
        &mut self,
        candidates: &Candidates,
        route: &mut Value,
    ) -> Result<(), String> {
        let (directory, uri) = (self.directory(), self.state.uri.clone());
        let Some(name) = candidates
            .index
            .first()
            .filter(|_| !self.state.is_internal && route["to"].is_null())
        else {
            return Ok(());
        };
        if !self.test_path(&uri, &Paths::Exact(directory.as_str().into()))? {
            return Ok(());
        }
        let mut index = self.detour(|it| {
            it.go_to(&Template::from(&*format!("{directory}{name}")).then(&Template::query()))
        })?;
        let filters = route["filters"].as_array().cloned().unwrap_or_default();
        prepend_filters(&mut index, filters);
        if index["files"]["root"] != route["files"]["root"] {
            *route = index;
        } else {
            (route["headers"], route["filters"]) =
                (index["headers"].take(), index["filters"].take());
        }
        Ok(())
    }
}
