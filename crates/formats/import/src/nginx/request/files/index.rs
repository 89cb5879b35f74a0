//! `index`, an internal redirect: the file gets the rules and headers of its own location.

use serde_json::{Value, json};

use super::merge::further_guards;
use super::{DIRECTORY, PATH};
use crate::finding::Impact::{Behavior, Routing};
use crate::nginx::condition::Paths;
use crate::nginx::locations::split;
use crate::nginx::pattern::directories::Directories;
use crate::nginx::request::differences::OTHER_LOCATION;
use crate::nginx::request::{Request, Route};
use crate::nginx::template::{Part, Template};
use crate::value::{items, unique};

/// An index file that exists.
#[derive(Clone)]
pub(in crate::nginx::request) struct Index {
    /// It is taken to end in a slash.
    directory: Template,
    name: String,
}

impl Index {
    pub(in crate::nginx::request) fn name(&self) -> &str {
        &self.name
    }

    pub(in crate::nginx::request) fn path(&self) -> Template {
        self.directory.then(&self.name.as_str().into())
    }
}

impl Request<'_, '_> {
    /// Tests the path of an index file by a condition on its directory.
    pub(in crate::nginx::request) fn test_index(
        &mut self,
        index: &Index,
        paths: &Paths,
    ) -> Result<bool, String> {
        let Index { directory, name } = index;
        let (parent, last) = paths
            .start()
            .split_at(paths.start().rfind('/').map_or(0, |at| at + 1));
        let parent = Paths::Exact(parent.into());
        Ok(match paths {
            Paths::Exact(_) => name == last && self.test_path(directory, &parent)?,
            Paths::Prefix(_) => {
                self.test_path(directory, paths)?
                    || (name.starts_with(last) && self.test_path(directory, &parent)?)
            }
            Paths::Regex(regex) => {
                self.cx.spend(regex.text.len() * name.len())?;
                match regex.directories_with(name)? {
                    Directories::None => false,
                    Directories::All => true,
                    Directories::Same => self.test_path(directory, paths)?,
                    Directories::Matching(it) => {
                        self.test_path(directory, &Paths::Regex(it.into()))?
                    }
                }
            }
        })
    }

    /// Locations with the same value find the same file for a path.
    fn mapping(&self) -> Value {
        json!(self.root_directive().map(|(block, it)| (
            it.arg(0).trim_end_matches('/'),
            (it.name == "alias").then(|| split(block).1)
        )))
    }

    /// The route of the index file's location, with a [`Self::mapping`] in place of its root.
    pub(super) fn serve_index(
        &mut self,
        index: &Index,
        guards: Vec<Value>,
    ) -> Result<Route, String> {
        let tried = self.candidates()?;
        if tried.uri != index.path() || !tried.files.iter().any(|it| it == PATH) {
            return Err("its location serves another file".to_owned());
        }
        let mut files = self.type_fields()?;
        files["root"] = self.mapping();
        let route = Route::new(json!({"files": files}), Part::Path.into());
        self.finish(route, guards)
    }

    fn may_be_directory(&self, uri: &Template) -> bool {
        match (uri.parts(), &self.search.region.paths) {
            ([.., Part::Text(text)], _) => text.ends_with('/'),
            ([Part::Path], Paths::Exact(path)) => path.ends_with('/'),
            ([Part::Path], Paths::Regex(regex)) => {
                !matches!(regex.directories_with(""), Ok(Directories::None))
            }
            _ => true,
        }
    }

    /// Sets the `index` of a route that has a candidate for directories.
    pub(super) fn add_index(&mut self, uri: &Template, route: &mut Value) {
        let mut candidates = items(&route["files"]["candidates"]).to_vec();
        let position = candidates.iter().position(|it| it["file"] == DIRECTORY);
        let Some(position) = position else {
            return;
        };
        let directives = self.state.scope.all("index");
        self.at = directives.first().copied().unwrap_or(self.at);
        let mut listed = unique(directives.iter().flat_map(|it| &it.args).cloned());
        listed.extend(directives.is_empty().then(|| "index.html".to_owned()));
        let (mut names, mut own) = (Vec::new(), Vec::new());
        let last = listed.last().cloned();
        for name in listed {
            let index = Index {
                directory: uri.clone(),
                name,
            };
            match self.follow_index(&index, route) {
                // A directory without an index file gets a 403 too.
                Ok(None) if last.as_ref() == Some(&index.name) => {}
                Ok(None) => self.report(
                    Routing,
                    &format!("{} is denied, so the next index file is tried", index.name),
                ),
                Ok(Some(candidate)) => {
                    own.push(candidate);
                    names.push(index.name);
                }
                Err(reason) => self.report(
                    Routing,
                    &format!("{} is not tried, because {reason}", index.name),
                ),
            }
        }
        // Only a route for paths with a final slash has these, so no redirect is lost.
        if own.iter().any(|it| !it["headers"].is_null()) {
            candidates.splice(position..position, own);
            route["files"]["candidates"] = candidates.into();
        }
        route["files"]["index"] = json!((names != ["index.html"]).then_some(names));
    }

    /// A `denial` of the index file has the page of that file's location. The proxy cannot tell it
    /// from the 403 for a directory without one, so directories get only a page that both share.
    fn drop_other_page(
        &mut self,
        index: &Index,
        denial: &Value,
        route: &mut Value,
    ) -> Result<(), String> {
        let body = |route: &Value| {
            let mut pages = items(&route["error_pages"]).iter();
            let page = pages.find(|it| items(&it["statuses"]).contains(&json!(403)))?;
            Some(["file", "html", "json"].map(|it| page[it].clone()))
        };
        let directories = Paths::Regex(self.cx.regex("/$", false)?);
        if body(route).is_none_or(|own| Some(own) == body(denial))
            || self.test_path(&index.directory, &directories) == Ok(false)
        {
            return Ok(());
        }
        let mut pages = items(&route["error_pages"]).to_vec();
        for page in &mut pages {
            let others = items(&page["statuses"]).iter().filter(|it| **it != 403);
            page["statuses"] = others.cloned().collect();
        }
        pages.retain(|it| !items(&it["statuses"]).is_empty());
        route["error_pages"] = pages.into();
        let block = self.location().unwrap_or_else(|| self.server());
        self.cx.report(block, Behavior, OTHER_LOCATION);
        Ok(())
    }

    /// Returns the file's candidate unless it is denied, and adds the guards of its location to `route`.
    fn follow_index(&mut self, index: &Index, route: &mut Value) -> Result<Option<Value>, String> {
        let plain = json!({"file": format!("{DIRECTORY}{}", index.name)});
        if index.name.is_empty() || index.name.contains(['$', '/']) {
            return Err("it is not a fixed name".to_owned());
        } else if !self.may_be_directory(&index.directory) {
            return Ok(Some(plain));
        }
        let (target, is_internal) = self.detour(|it| {
            it.state.index = Some(index.clone());
            let target = it.go_to(&index.path().then(&it.state.query));
            (target, it.state.scope.get("internal").is_some())
        });
        let target = target?;
        if target["respond"] == json!({"status": 403}) {
            self.drop_other_page(index, &target, route)?;
            return Ok(None);
        } else if target["files"].is_null() || target["files"]["root"] != self.mapping() {
            return Err("its location does not serve it from this directory".to_owned());
        } else if is_internal && !self.state.is_internal {
            return Err("Skein serves no file whose own path is refused".to_owned());
        }
        let guards = further_guards(&target, items(&route["filters"]));
        let candidate = self.moved(&plain, &target, route);
        let directories = Paths::Regex(self.cx.regex("/$", false)?);
        if (guards.is_empty() && candidate["headers"].is_null())
            || !self.test_path(&index.directory, &directories)?
        {
            return Ok(Some(plain));
        }
        if !guards.is_empty() {
            self.report(
                Routing,
                &format!(
                    "the limits and access rules of {} also apply to directories without it",
                    index.name
                ),
            );
            route["filters"] = [items(&route["filters"]), guards.as_slice()]
                .concat()
                .into();
        }
        Ok(Some(candidate))
    }
}
