//! `error_page`, whose target is converted like any request and then turned into a page.

use serde_json::{Value, json};

use super::differences::OTHER_LOCATION;
use super::files::DIRECTORY;
use super::files::merge::{fixed_files, further_guards};
use super::files::types::type_of;
use super::filters::limits;
use super::{Request, Route, respond};
use crate::finding::Impact::{self, Behavior, Routing, Security};
use crate::nginx::syntax::Directive;
use crate::value::{items, size};

fn statuses(page: &Directive) -> impl Iterator<Item = u64> {
    page.args.iter().filter_map(|it| it.parse().ok())
}

/// The `200` of `=200`; empty for `=`.
fn new_status(page: &Directive) -> Option<&str> {
    page.args.iter().find_map(|it| it.strip_prefix('='))
}

/// Whether the page's own response replaces the error.
fn is_fallback(page: &Directive) -> bool {
    matches!(new_status(page), Some("" | "200" | "301" | "302"))
}

fn has_filter(filters: &[Value], kind: &str) -> bool {
    filters.iter().any(|it| it.get(kind).is_some())
}

impl<'a> Request<'_, 'a> {
    pub(super) fn page_for(&self, status: u64) -> Option<&'a Directive> {
        if status == 503 && self.reserves_503() {
            return None;
        }
        let mut pages = self.state.scope.all("error_page").into_iter();
        pages.find(|it| !self.state.is_error_page && statuses(it).any(|it| it == status))
    }

    /// `status` replaces that of a fixed text.
    pub(super) fn follow(
        &mut self,
        page: &'a Directive,
        status: Option<u16>,
    ) -> Result<Route, String> {
        self.at = page;
        self.detour(|request| {
            (request.state.is_error_page, request.state.index) = (true, None);
            let target = request.value(page.args.last().map_or("", String::as_str))?;
            request.state.is_get = !target.start().starts_with('@');
            request.state.page_status = status;
            match target.start() {
                _ if target.parts().is_empty() => Err("the page's URL is empty".to_owned()),
                start if start.is_empty() || start.starts_with(['/', '@']) => {
                    request.go_to(&target)
                }
                _ => request.redirect(
                    new_status(page)
                        .and_then(|it| it.parse().ok())
                        .unwrap_or(302),
                    &target,
                ),
            }
        })
    }

    /// The route that takes over from an error, status included.
    pub(super) fn replacement(&mut self, status: u64) -> Result<Option<Route>, String> {
        let Some(page) = self.page_for(status).filter(|it| is_fallback(it)) else {
            return Ok(None);
        };
        let target = self.follow(page, new_status(page).and_then(|it| it.parse().ok()))?;
        if target["to"].is_string() && !page.args.iter().any(|it| it.starts_with('@')) {
            self.report(
                Routing,
                "the upstream gets the request's own method and body, instead of a GET",
            );
        } else if has_filter(items(&target["filters"]), "ext_authz") {
            self.report(
                Behavior,
                "the check for the page names the request's own method",
            );
        }
        self.compare_headers(page, &target);
        Ok(Some(target))
    }

    /// The route in place of one that always responds with `status`.
    fn fixed_replacement(
        &mut self,
        status: u64,
        guards: &mut Vec<Value>,
    ) -> Result<Option<Route>, String> {
        let scope = &self.state.scope;
        if self.state.is_error_page
            && scope.is_on("recursive_error_pages")
            && scope.get("error_page").is_some()
        {
            return Err("an error page cannot lead to another".to_owned());
        }
        let Some(page) = self.page_for(status).filter(|it| !is_fallback(it)) else {
            return self.replacement(status);
        };
        let sent =
            new_status(page).map_or_else(|| u16::try_from(status).ok(), |it| it.parse().ok());
        let Ok(target) = self.follow(page, sent) else {
            return Ok(None);
        };
        if target["respond"].is_object() || target["redirect"].is_object() {
            self.compare_headers(page, &target);
            return Ok(Some(target));
        }
        // nginx counts the request when it reaches the page.
        if guards.is_empty() {
            *guards = limits(items(&target["filters"]));
        }
        Ok(None)
    }

    fn compare_headers(&mut self, page: &Directive, target: &Value) {
        let mut here = respond(500);
        self.detour(|it| it.response_headers(&mut here));
        if here["headers"]["response"] != target["headers"]["response"] {
            self.cx.report(page, Behavior, OTHER_LOCATION);
        }
    }

    /// Adds the pages to `route`, or returns the route that replaces it. `passed` are its guards.
    pub(super) fn error_pages(
        &mut self,
        route: &mut Value,
        passed: &mut Vec<Value>,
    ) -> Result<Option<Route>, String> {
        if let Some(status) = fixed_status(route)
            && let Some(replacement) = self.fixed_replacement(status, passed)?
        {
            return Ok(Some(replacement));
        }
        let mut entries = Vec::new();
        for page in self.state.scope.all("error_page") {
            self.cx.spend(page.args.len().pow(2))?;
            let mut listed = self.page_statuses(page);
            if fixed_status(route) != Some(401) && !has_filter(passed, "basic_auth") {
                listed.retain(|status| *status != 401 || self.sign_in().is_none());
            }
            if listed.is_empty() {
                continue;
            }
            let mut possible = listed.clone();
            possible.retain(|it| self.can_occur(*it, page, route, passed));
            // Routes also get the pages that they never send, so that the host can list each once.
            let earlier = possible
                .is_empty()
                .then(|| std::mem::take(&mut self.cx.findings));
            let mut entry = self.page_entry(page, listed, possible.contains(&401), passed);
            if let Some(earlier) = earlier {
                let unused = std::mem::replace(&mut self.cx.findings, earlier);
                entry = entry.filter(|_| !unused.iter().any(|it| it.impact.is_blocking()));
            }
            entries.extend(entry);
        }
        route["error_pages"] = entries.into();
        Ok(None)
    }

    fn can_occur(&self, status: u64, page: &Directive, route: &Value, passed: &[Value]) -> bool {
        let (forwards, serves) = (route["to"].is_string(), route["files"].is_object());
        let has = |kind| has_filter(passed, kind);
        let last = self.try_files().and_then(|it| it.args.last());
        match status {
            _ if fixed_status(route) == Some(status) => true,
            _ if forwards && self.state.scope.is_on("proxy_intercept_errors") => true,
            401 | 403 | 500 if has("ext_authz") => true,
            429 | 503 if has("rate_limit") => true,
            401 => has("basic_auth"),
            403 => {
                has("authorize")
                    || items(&route["files"]["candidates"])
                        .iter()
                        .any(|it| it["file"] == DIRECTORY)
            }
            404 => serves && !is_fallback(page) && last.is_none_or(|it| it.starts_with('=')),
            405 => serves,
            400 | 413 => forwards || serves,
            500.. => forwards,
            _ => false,
        }
    }

    /// With `asks_login`, a page that is refused takes the place of the prompt for a password.
    fn page_entry(
        &mut self,
        page: &'a Directive,
        mut listed: Vec<u64>,
        asks_login: bool,
        passed: &[Value],
    ) -> Option<Value> {
        let target = self.follow(page, None).ok();
        let target = target.filter(|it| {
            keeps_status(page, it, &listed)
                && !(asks_login && fixed_status(it).is_some_and(|it| it != 401))
        });
        let Some(target) = target else {
            self.report(
                Routing,
                "an error page cannot change the status, so the client gets the error",
            );
            return None;
        };
        let Some(mut entry) = self.page_body(&target, &listed) else {
            self.report(Behavior, "the page is neither a file nor a text whose type is HTML or JSON, so the error keeps its own body, headers and status");
            return None;
        };
        let limit = target["max_request_body"].as_str().filter(|it| *it != "0B");
        if json!(limit) != json!(self.state.length_max.map(size)) {
            self.report(
                Behavior,
                "the body limit of the page's location does not turn the error into a 413",
            );
        }
        if sent_status(page, &target).is_some_and(|new| listed != [new]) {
            self.report(
                Behavior,
                "the page is sent with the status of the original error",
            );
        }
        self.compare_headers(page, &target);
        // Skein responds with 503 to a failed connect, and nginx with 502.
        let adds_503 = listed.contains(&502) && self.page_for(503).is_none();
        listed.extend(adds_503.then_some(503));
        for (impact, text) in page_differences(&target, &entry, passed, &mut listed) {
            self.report(impact, text);
        }
        entry["statuses"] = json!(listed);
        entry["upstream"] = json!(
            self.state
                .scope
                .is_on("proxy_intercept_errors")
                .then_some(true)
        );
        (!listed.is_empty()).then_some(entry)
    }

    /// The statuses for which `page` is the body.
    fn page_statuses(&mut self, page: &'a Directive) -> Vec<u64> {
        let mut listed = Vec::from_iter(
            statuses(page).filter(|it| self.page_for(*it).is_some_and(|it| std::ptr::eq(it, page))),
        );
        if listed.contains(&497) {
            self.cx.report(
                page,
                Behavior,
                "a plaintext request to a TLS port gets no response",
            );
        }
        listed.retain(|it| *it != 497);
        listed
    }

    /// The file or text of `target`, the route of the page's location.
    fn page_body(&mut self, target: &Route, listed: &[u64]) -> Option<Value> {
        if let Some(body) = target["respond"]["body"].as_str() {
            let is_json = serde_json::from_str::<Value>(body).is_ok();
            let format = match text_type(target)?.split(';').next()? {
                "text/html" => "html",
                "application/json" if is_json => "json",
                _ => return None,
            };
            return Some(json!({format: body.replace('%', "%%")}));
        }
        let files = fixed_files(target)?;
        let named = files
            .iter()
            .find(|it| it["file"] == target["rewrite"]["path"]);
        let path = named.or_else(|| files.first())?["file"].as_str()?;
        let root = target["files"]["root"].as_str()?;
        if listed != [404] || files.len() > 1 || target["to"].is_string() {
            self.report(
                Behavior,
                &format!("if {root}{path} is missing, the error is sent unchanged"),
            );
        }
        Some(json!({"file": {"root": root, "path": path}}))
    }
}

/// The status of a route that always responds without a body.
fn fixed_status(route: &Value) -> Option<u64> {
    let respond = &route["respond"];
    respond["status"]
        .as_u64()
        .filter(|_| respond["body"].is_null())
}

fn text_type(route: &Value) -> Option<&str> {
    let added = route["headers"]["response"]["set"]["content-type"].as_str();
    added.or_else(|| route["respond"]["headers"]["content-type"].as_str())
}

/// `None` if the page has the status of the error.
fn sent_status(page: &Directive, target: &Value) -> Option<u64> {
    let own = target["respond"]["status"].as_u64();
    new_status(page).map(|it| it.parse().ok().or(own).unwrap_or(200))
}

/// Whether each of the `listed` statuses remains an error of its class.
fn keeps_status(page: &Directive, target: &Value, listed: &[u64]) -> bool {
    let redirects = target["redirect"].is_object()
        || matches!(target["respond"]["status"].as_u64(), Some(300..400));
    let sent = sent_status(page, target);
    !redirects
        && listed
            .iter()
            .all(|it| *it >= 400 && sent.is_none_or(|new| new / 100 == it / 100))
}

/// Compares a page with its location's route. nginx applies that location's access rules, so only
/// the statuses that follow the same rules remain `listed`.
fn page_differences(
    target: &Value,
    entry: &Value,
    passed: &[Value],
    listed: &mut Vec<u64>,
) -> Vec<(Impact, &'static str)> {
    let (mut guards, mut all, count) = (further_guards(target, &[]), Vec::new(), listed.len());
    guards.retain(|it| it.get("rate_limit").is_none());
    if guards.iter().any(|it| !passed.contains(it)) {
        listed.clear();
        return vec![(
            Security,
            "the page has further access rules, so the client gets the plain error instead of the page or a denial",
        )];
    }
    let has = |kind| has_filter(passed, kind);
    listed.retain(|status| match status {
        _ if guards.is_empty() => true,
        403 => !has("authorize") && !has("ext_authz"),
        500 => !has("ext_authz"),
        // A filter can be overloaded or time out before it has decided.
        503 | 504 => !has("basic_auth") && !has("ext_authz") && !has("rate_limit"),
        _ => matches!(status, 404 | 405 | 410 | 501..),
    });
    if listed.len() < count {
        all.push((Behavior, "the page is protected, so an error that can precede the access check is sent plain, instead of the page or a denial"));
    }
    let builtin = Value::Null;
    let (sent, wanted) = match entry["file"]["path"].as_str() {
        Some(path) => (
            type_of(&builtin, path),
            text_type(target).or_else(|| type_of(&target["files"], path)),
        ),
        None if entry["json"].is_null() => (Some("text/html"), text_type(target)),
        None => (Some("application/json"), text_type(target)),
    };
    if sent != wanted.and_then(|it| it.split(';').next()) {
        all.push((
            Routing,
            "the page gets another content type: the usual one of its extension",
        ));
    } else if sent != wanted || entry["html"].is_string() {
        all.push((
            Behavior,
            "`charset` does not apply to the page: a text is UTF-8, and a file declares none",
        ));
    }
    all
}
