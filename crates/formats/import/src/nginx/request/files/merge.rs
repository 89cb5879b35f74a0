//! Merges the routes of several locations into one, whose candidates keep their own headers.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::types::{FIELDS, extension, type_of};
use super::{DIRECTORY, PATH};
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::nginx::request::differences::{OTHER_LOCATION, REFUSED_UPGRADE};
use crate::nginx::request::{Request, Route, prepend_filters};
use crate::value::items;

/// The filters of `route` that may reject a request which has `passed` others.
pub(in crate::nginx::request) fn further_guards(route: &Value, passed: &[Value]) -> Vec<Value> {
    let filters = items(&route["filters"]).iter();
    filters
        .filter(|it| it.get("compress").is_none() && !passed.contains(it))
        .cloned()
        .collect()
}

/// The candidates of a route as fixed files; `None` if they depend on the request.
pub(in crate::nginx::request) fn fixed_files(route: &Route) -> Option<Vec<Value>> {
    let (files, mut all) = (&route["files"], Vec::new());
    for candidate in files["candidates"].as_array()? {
        let file = candidate["file"].as_str()?;
        let mut add =
            |file: String| all.push(json!({"file": file, "headers": candidate["headers"]}));
        let Some(suffix) = file.strip_prefix(PATH) else {
            add(file.to_owned());
            continue;
        };
        let path = route.path.as_plain_path()?;
        match (path.strip_suffix('/'), file == DIRECTORY) {
            (Some(_), true) if files["index"].is_null() => add(format!("{path}index.html")),
            (Some(_), true) => items(&files["index"])
                .iter()
                .filter_map(Value::as_str)
                .for_each(|it| add(format!("{path}{it}"))),
            (Some(bare), false) if suffix.starts_with('/') => add(format!("{bare}{suffix}")),
            (None, false) => add(format!("{path}{suffix}")),
            // nginx would redirect the client to this directory.
            (None, true) if extension(path).is_none() => return None,
            _ => {}
        }
    }
    Some(all)
}

/// The headers that a route, and then its candidate, give a file.
fn written(route: &Value, candidate: &Value) -> BTreeMap<String, String> {
    let (headers, mut all) = (&route["headers"], BTreeMap::<String, String>::new());
    for edits in [
        &headers["response"],
        &headers["response_on_success"],
        &candidate["headers"],
    ] {
        all.retain(|name, _| !items(&edits["remove"]).contains(&json!(name)));
        for operation in ["set", "add"] {
            for (name, value) in edits[operation].as_object().into_iter().flatten() {
                let value = value.as_str().unwrap_or_default();
                let earlier = all.remove(name).filter(|_| operation == "add");
                all.insert(
                    name.clone(),
                    earlier.map_or_else(|| value.to_owned(), |it| format!("{it}, {value}")),
                );
            }
        }
    }
    all
}

impl Request<'_, '_> {
    /// A candidate of `from`, with the edits that give it the same headers in `to`.
    pub(super) fn moved(&mut self, candidate: &Value, from: &Value, to: &Value) -> Value {
        let (mut wanted, given) = (written(from, candidate), written(to, &Value::Null));
        let file = candidate["file"].as_str().unwrap_or_default();
        let has_other_type = given.contains_key("content-type")
            || FIELDS.iter().any(|it| from["files"][it] != to["files"][it]);
        if has_other_type && !wanted.contains_key("content-type") {
            match type_of(&from["files"], file).filter(|_| file != PATH && file != DIRECTORY) {
                Some(it) => _ = wanted.insert("content-type".to_owned(), it.to_owned()),
                None => self.report(
                    Security,
                    "the files get the content types of another location",
                ),
            }
        }
        let mut edits = Value::Null;
        // Replacing this header also drops what compression has added to it.
        if given
            .get("vary")
            .is_some_and(|it| Some(it) != wanted.get("vary"))
        {
            let own = wanted
                .get("vary")
                .map(|it| format!(", {it}"))
                .unwrap_or_default();
            wanted.insert("vary".to_owned(), format!("Accept-Encoding{own}"));
        }
        let removed = Vec::from_iter(
            given
                .keys()
                .filter(|it| !wanted.contains_key(*it) && *it != "content-type"),
        );
        if !removed.is_empty() {
            edits["remove"] = json!(removed);
        }
        for (name, value) in wanted.iter().filter(|it| given.get(it.0) != Some(it.1)) {
            let replaces = given.contains_key(name) || name == "content-type";
            edits[if replaces { "set" } else { "add" }][name] = json!(value);
        }
        json!({"file": file, "headers": edits})
    }

    /// Gives the upstream's route the pages for the errors that precede the fallback.
    fn keep_errors(&mut self, files: &Value, upstream: &mut Value) {
        if upstream["upgrades"].is_null() {
            self.report(Behavior, REFUSED_UPGRADE);
        }
        if files["headers"] != upstream["headers"] {
            self.report(Behavior, OTHER_LOCATION);
        }
        if files["error_pages"] == upstream["error_pages"] {
            return;
        }
        let mut pages = Vec::new();
        for (route, is_early) in [(files, true), (&*upstream, false)] {
            for mut page in items(&route["error_pages"]).iter().cloned() {
                let mut statuses = items(&page["statuses"]).to_vec();
                statuses
                    .retain(|it| matches!(it.as_u64(), Some(401 | 403 | 405 | 413)) == is_early);
                if !statuses.is_empty() {
                    page["statuses"] = statuses.into();
                    pages.push(page);
                }
            }
        }
        upstream["error_pages"] = pages.into();
    }

    /// Merges the route for missing files into that for the files.
    pub(super) fn fall_back(&mut self, mut route: Route, mut next: Route) -> Route {
        let guards = further_guards(&next, items(&route["filters"]));
        if !guards.is_empty() {
            self.report(
                Routing,
                "the limits and access rules of the fallback also apply to the files",
            );
        }
        route["filters"] = [items(&route["filters"]), guards.as_slice()]
            .concat()
            .into();
        let same_path = ["path", "path_regex"]
            .iter()
            .all(|it| route["rewrite"][it] == next["rewrite"][it]);
        let forwards = next["to"].is_string();
        let further = match next["files"]["root"].as_str() {
            _ if next["respond"]["status"] == 404 => Some(Vec::new()),
            _ if matches!(next["respond"]["status"].as_u64(), Some(403 | 410 | 444)) => {
                self.report(
                    Behavior,
                    &format!(
                        "a request that names no file gets a 404 instead of a {}",
                        next["respond"]["status"]
                    ),
                );
                Some(Vec::new())
            }
            None => (same_path && forwards).then(Vec::new),
            Some(root) if same_path && route["files"]["root"] == root => {
                Some(items(&next["files"]["candidates"]).to_vec())
            }
            Some(root) => below_root(&route, root, &next).filter(|_| !forwards),
        };
        let Some(further) = further else {
            self.report(Routing, "the fallback must be a file below the same root, or an upstream with the same path; a request that names no file gets a 404");
            return route;
        };
        let mut candidates = items(&route["files"]["candidates"]).to_vec();
        for candidate in further {
            if candidates.iter().all(|it| it["file"] != candidate["file"]) {
                if candidate["file"] == DIRECTORY {
                    route["files"]["index"] = next["files"]["index"].clone();
                }
                candidates.push(self.moved(&candidate, &next, &route));
            }
        }
        if forwards {
            self.keep_errors(&route, &mut next);
            next["files"] = route["files"].clone();
            next["files"]["candidates"] = candidates
                .iter()
                .map(|it| self.moved(it, &route, &next))
                .collect();
            prepend_filters(&mut next, items(&route["filters"]).to_vec());
            return next;
        }
        if next["respond"]["body"].is_string()
            || next["error_pages"] != route["error_pages"]
            || next["headers"]["response"] != route["headers"]["response"]
        {
            self.report(Behavior, OTHER_LOCATION);
        }
        route["files"]["candidates"] = candidates.into();
        route
    }
}

/// The fixed files of `next`, which has `root`, by their paths below the root of `route`.
fn below_root(route: &Value, root: &str, next: &Route) -> Option<Vec<Value>> {
    let mut all = fixed_files(next)?;
    for candidate in &mut all {
        let whole = format!("{root}{}", candidate["file"].as_str()?);
        let path = whole
            .strip_prefix(route["files"]["root"].as_str()?)
            .filter(|it| it.starts_with('/'))?;
        candidate["file"] = json!(path);
    }
    Some(all)
}
