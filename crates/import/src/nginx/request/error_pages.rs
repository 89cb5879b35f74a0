//! `error_page`, whose target is converted like any request and then turned into a page.

use serde_json::{Value, json};

use super::Request;
use super::files::merge::{fixed_files, further_guards};
use super::files::types::type_of;
use crate::finding::Impact::{self, Behavior, Routing, Security};
use crate::nginx::syntax::Directive;

fn statuses(page: &Directive) -> impl Iterator<Item = u64> {
    page.args.iter().filter_map(|it| it.parse().ok())
}

/// The `200` of `=200`; empty for `=`.
fn new_status(page: &Directive) -> Option<&str> {
    page.args.iter().find_map(|it| it.strip_prefix('='))
}

impl<'a> Request<'_, 'a> {
    pub(super) fn page_for(&self, status: u64) -> Option<&'a Directive> {
        let mut pages = self.state.scope.all("error_page").into_iter();
        pages.find(|it| !self.state.is_error_page && statuses(it).any(|it| it == status))
    }

    fn follow(&mut self, page: &'a Directive) -> Result<Value, String> {
        self.at = page;
        self.detour(|request| {
            (request.state.is_error_page, request.state.index) = (true, None);
            let target = request.value(page.args.last().map_or("", String::as_str))?;
            match target.start() {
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
    pub(super) fn replacement(&mut self, status: u64) -> Result<Option<Value>, String> {
        let page = self
            .page_for(status)
            .filter(|it| matches!(new_status(it), Some("" | "200" | "301" | "302")));
        page.map(|it| self.follow(it)).transpose()
    }

    /// Adds the pages to `route`, or returns the route that replaces it. `passed` are its guards.
    pub(super) fn error_pages(
        &mut self,
        route: &mut Value,
        passed: &[Value],
    ) -> Result<Option<Value>, String> {
        let fixed = route
            .get("respond")
            .filter(|it| it["body"].is_null())
            .and_then(|it| it["status"].as_u64());
        if let Some(status) = fixed
            && let Some(replacement) = self.replacement(status)?
        {
            return Ok(Some(replacement));
        }
        let (forwards, serves) = (route.get("to").is_some(), route.get("files").is_some());
        let (intercepts, mut entries) =
            (self.state.scope.is_on("proxy_intercept_errors"), Vec::new());
        for page in self.state.scope.all("error_page") {
            self.cx.spend(page.args.len().pow(2))?;
            let mut listed = self.page_statuses(page);
            if listed.is_empty() {
                continue;
            }
            let is_fallback = matches!(new_status(page), Some("" | "200" | "301" | "302"));
            let can_occur = listed.iter().any(|status| match status {
                _ if fixed == Some(*status) || (forwards && intercepts) => true,
                404 => serves && !is_fallback,
                405 => serves,
                400..=403 | 413 | 429 | 500.. => forwards || serves,
                _ => false,
            });
            match self.page_body(page, &listed) {
                Ok((mut entry, target)) => {
                    let differences = page_differences(&target, &entry, passed, &mut listed);
                    for (impact, text) in differences.into_iter().filter(|_| can_occur) {
                        self.cx.report(page, impact, text);
                    }
                    // Skein responds with 503 to a failed connect, and nginx with 502.
                    let adds_503 = listed.contains(&502) && self.page_for(503).is_none();
                    listed.extend(adds_503.then_some(503));
                    (entry["statuses"], entry["upstream"]) =
                        (json!(listed), json!(intercepts.then_some(true)));
                    entries.extend((!listed.is_empty()).then_some(entry));
                }
                Err(true) if can_occur => self.cx.report(
                    page,
                    Routing,
                    "an error page cannot change the status, so the client gets the error",
                ),
                Err(false) if can_occur => self.cx.report(
                    page,
                    Behavior,
                    "the page is neither a file nor a fixed text, so the error keeps its own body",
                ),
                Err(_) => {}
            }
        }
        route["error_pages"] = entries.into();
        Ok(None)
    }

    /// The statuses for which `page` is the body.
    fn page_statuses(&mut self, page: &'a Directive) -> Vec<u64> {
        let mut listed = Vec::from_iter(
            statuses(page).filter(|it| self.page_for(*it).is_some_and(|it| std::ptr::eq(it, page))),
        );
        listed.retain(|status| *status != 401 || self.sign_in().is_none());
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

    /// The entry, and the route of the page's location. The error is whether nginx would change the status.
    fn page_body(&mut self, page: &'a Directive, listed: &[u64]) -> Result<(Value, Value), bool> {
        let target = self.follow(page).map_err(|_| new_status(page).is_some())?;
        let own = target["respond"]["status"].as_u64();
        let status = new_status(page).map(|it| it.parse().ok().or(own).unwrap_or(200));
        let is_redirect = target["redirect"].is_object() || matches!(own, Some(300..400));
        let is_denied = target["respond"]["body"].is_null()
            && own.is_some_and(|it| matches!(it, 401 | 403) && listed != [it]);
        if is_redirect
            || is_denied
            || listed
                .iter()
                .any(|it| *it < 400 || status.is_some_and(|new| new / 100 != it / 100))
        {
            return Err(true);
        } else if status.is_some_and(|new| listed != [new]) {
            self.cx.report(
                page,
                Behavior,
                "the page is sent with the status of the original error",
            );
        }
        let mut here = json!({"respond": {"status": 500}});
        self.detour(|it| it.response_headers(&mut here));
        if here["headers"]["response"] != target["headers"]["response"] {
            self.cx.report(page, Behavior, "the page has the headers of the location in which the error occurs, instead of its own");
        }
        if self.state.scope.is_on("proxy_intercept_errors") {
            self.cx.report(
                page,
                Behavior,
                "an intercepted error keeps the upstream's headers",
            );
        }
        let files = fixed_files(&target).unwrap_or_default();
        let named = files
            .iter()
            .find(|it| it["file"] == target["rewrite"]["path"]);
        let entry = match (
            named.or_else(|| files.first()),
            target["respond"]["body"].as_str(),
        ) {
            (Some(it), _) => json!({"file": {"root": target["files"]["root"], "path": it["file"]}}),
            (_, Some(body)) if serde_json::from_str::<Value>(body).is_ok() => {
                json!({"json": body.replace('%', "%%")})
            }
            (_, Some(body)) => json!({"html": body.replace('%', "%%")}),
            _ => return Err(false),
        };
        Ok((entry, target))
    }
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
    let has = |filter: &str| passed.iter().any(|it| it.get(filter).is_some());
    listed.retain(|status| match status {
        _ if guards.is_empty() => true,
        403 => !has("authorize") && !has("ext_authz"),
        500 => !has("ext_authz"),
        _ => matches!(status, 404 | 405 | 410 | 501..),
    });
    if listed.len() < count {
        all.push((Behavior, "the page is protected, so it is not sent with a status that can precede the access check"));
    }
    let builtin = Value::Null;
    let (sent, wanted) = match entry["file"]["path"].as_str() {
        Some(path) => (type_of(&builtin, path), type_of(&target["files"], path)),
        None => (
            Some(if entry["json"].is_null() {
                "text/html"
            } else {
                "application/json"
            }),
            target["respond"]["headers"]["content-type"]
                .as_str()
                .or(Some("text/plain")),
        ),
    };
    let wanted = target["headers"]["response"]["set"]["content-type"]
        .as_str()
        .or(wanted);
    if sent != wanted.and_then(|it| it.split(';').next()) {
        all.push((Routing, "the page gets another content type: the usual one of its file, or that of HTML or JSON"));
    } else if sent != wanted {
        all.push((Behavior, "`charset` does not apply to the page"));
    }
    all
}
