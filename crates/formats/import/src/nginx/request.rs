//! One run of an unknown request through nginx's phases, which gives the body of one route.
//!
//! The code reads as if the request were known: [`Request::test`] returns the outcome that the
//! search assumes in this run. An error is the reason why the route cannot be converted.

mod body;
mod differences;
mod error_pages;
mod files;
mod filters;
mod forward_auth;
mod headers;
mod proxy;
mod script;
mod variables;

use std::collections::HashMap;

use serde_json::{Value, json};

use super::access::deny_all;
use super::condition::{Paths, Test};
use super::context::Context;
use super::grading::Approximation;
use super::listen::Socket;
use super::locations::{self, Role};
use super::route::{Route, respond};
use super::search::Search;
use super::syntax::{Directive, Scope};
use super::template::{Part, Template};
use crate::finding::Impact::{self, Routing, Security};

/// The most internal redirects, as in nginx.
const REDIRECTS_MAX: usize = 10;
const UNTRUSTED_PROTO: &str = "X-Forwarded-Proto is the scheme of the connection, unless a trusted proxy sent it; \
                               add `set_real_ip_from` and `real_ip_header X-Forwarded-For`";

/// A server on one socket.
pub(super) struct Site<'s, 'a> {
    pub(super) socket: &'s Socket<'a>,
    pub(super) listener: &'s Value,
    pub(super) server: &'a Directive,
    pub(super) domains: &'s [String],
}

pub(super) struct Request<'s, 'a> {
    site: &'s Site<'s, 'a>,
    search: &'s mut Search,
    cx: &'s mut Context<'a>,
    /// The directive that an error or a finding is about.
    at: &'a Directive,
    state: State<'a>,
}

/// What an internal redirect changes.
#[derive(Clone)]
struct State<'a> {
    scope: Scope<'a>,
    uri: Template,
    /// With its `?`.
    query: Template,
    variables: HashMap<String, Template>,
    /// The maps that are being evaluated.
    maps: Vec<String>,
    redirects: usize,
    is_internal: bool,
    is_error_page: bool,
    /// An error page at a path is requested with GET.
    is_get: bool,
    /// The status with which an error page's text is sent.
    page_status: Option<u16>,
    /// The lowest `client_max_body_size` of the locations that the path has led to.
    length_max: Option<u64>,
    /// The scope of the location before an internal redirect.
    previous: Option<Scope<'a>>,
    /// A value was built as `$uri$is_args$args`, which has the template of `$request_uri`.
    has_rebuilt_target: bool,
    /// `rewrite` has changed the path since the location was chosen.
    is_rewritten: bool,
    /// The server's own `rewrite` has ended with `break`, so no location's prefix is replaced.
    keeps_prefix: bool,
    /// An `if` that applies when the request names no file.
    if_missing: Option<&'a Directive>,
    /// The file that `index` has redirected to.
    index: Option<files::index::Index>,
    maintenance: files::maintenance::Maintenance<'a>,
}

/// How the directives of the rewrite module ended.
enum Flow {
    Next,
    Last,
    Break,
    Reply(Route),
}

#[derive(PartialEq, Eq)]
enum Found {
    /// No location, or a prefix over which an expression further out takes precedence.
    Tentative,
    Final,
    AddSlash(String),
}

impl<'s, 'a> Request<'s, 'a> {
    pub(super) fn run(
        site: &'s Site<'s, 'a>,
        search: &'s mut Search,
        cx: &'s mut Context<'a>,
    ) -> Route {
        let state = State {
            scope: site.socket.scope(site.server),
            uri: Part::Path.into(),
            query: Template::query(),
            variables: HashMap::new(),
            maps: Vec::new(),
            redirects: 0,
            is_internal: false,
            is_error_page: false,
            is_get: false,
            page_status: None,
            length_max: None,
            previous: None,
            has_rebuilt_target: false,
            is_rewritten: false,
            keeps_prefix: false,
            if_missing: None,
            index: None,
            maintenance: files::maintenance::Maintenance::default(),
        };
        let mut request = Self {
            site,
            search,
            cx,
            at: site.server,
            state,
        };
        let mut route = request.enter_server().unwrap_or_else(|reason| {
            let protects = ["auth_", "limit_", "ssl_", "allow", "deny"]
                .iter()
                .any(|it| request.at.name.starts_with(it));
            request.report(
                if protects { Security } else { Routing },
                &format!("{reason}; these requests get a 503"),
            );
            respond(503)
        });
        route["maintenance"] = request.state.maintenance.page.take();
        request.cx.grading.end_run(&request.search.region, &route);
        route
    }

    fn report(&mut self, impact: Impact, consequence: &str) {
        self.cx.report(self.at, impact, consequence);
    }

    /// Records an inexact comparison with `operand`, which is graded by what it turns out to decide.
    fn approximate(&mut self, kind: Approximation, operand: &str, outcome: bool) {
        self.cx.grading.record(self.at, kind, operand, outcome);
    }

    /// Records how a test that the config makes of the path differs from nginx's.
    fn grade_path_test(&mut self, paths: &Paths, outcome: bool) {
        if let Paths::Regex(regex) = paths {
            self.approximate(Approximation::LineFeed, &regex.text, outcome);
        }
        if self.keeps_slashes() && *paths != Paths::Prefix("/".into()) {
            self.approximate(Approximation::MergedSlashes, "", outcome);
        }
    }

    fn keeps_slashes(&self) -> bool {
        let scope = self.site.socket.scope(self.site.socket.default);
        let is_off = |it: &Scope<'_>| it.text("merge_slashes") == Some("off");
        is_off(&scope) || is_off(&self.state.scope)
    }

    fn test(&mut self, test: &Test) -> Result<bool, String> {
        if let (Test::Methods(methods), true) = (test, self.state.is_get) {
            return Ok(methods.iter().any(|it| it == "GET"));
        }
        let cost = match (test, &self.search.region.paths) {
            _ if self.search.is_repeating() => 1,
            (Test::Path(Paths::Regex(one)), Paths::Regex(two)) => {
                20 * one.text.len() * two.text.len()
            }
            (Test::Path(Paths::Regex(regex)), paths) => {
                100 + regex.text.len() * paths.start().len()
            }
            (Test::Part(_, regexes), _) => 20 * regexes.len(),
            (Test::Client(ranges), _) => 20 + ranges.networks().len(),
            (_, Paths::Regex(regex)) => 100 + 10 * regex.text.len(),
            _ => 20,
        };
        self.cx.spend(cost)?;
        Ok(self.search.test(test))
    }

    /// Tests a path that may have been rewritten.
    fn test_path(&mut self, path: &Template, paths: &Paths) -> Result<bool, String> {
        if let [Part::Path] = path.parts() {
            return self.test(&Test::Path(paths.clone()));
        }
        self.cx.spend(if matches!(paths, Paths::Regex(_)) {
            20 * path.start().len()
        } else {
            1
        })?;
        if let Some(text) = path.as_text() {
            return paths.contains(text);
        }
        if let Some(index) = self.state.index.clone().filter(|it| it.path() == *path) {
            return self.test_index(&index, paths);
        }
        let change = path.as_prefix_change();
        let start = Some(path.start())
            .filter(|it| !it.is_empty())
            .unwrap_or("/");
        let (from, to) = change.unwrap_or(("", start));
        match paths.before_rewrite(from, to)? {
            None => Ok(false),
            Some(Paths::Prefix(all)) if *all == *from => Ok(true),
            Some(before) if change.is_some() => self.test(&Test::Path(before)),
            Some(_) => Err("Skein cannot match a path again after this rewrite".to_owned()),
        }
    }

    fn server(&self) -> &'a Directive {
        self.state.scope.0[1]
    }

    fn location(&self) -> Option<&'a Directive> {
        self.state
            .scope
            .0
            .iter()
            .copied()
            .rfind(|it| it.name == "location")
    }

    /// A directive of the location or its `if`, which nested locations do not inherit.
    fn own(&self, name: &str) -> Option<&'a Directive> {
        self.state
            .scope
            .0
            .last()
            .copied()?
            .get(name)
            .or_else(|| self.location()?.get(name))
    }

    /// Follows an internal redirect that only some of the route's requests take.
    fn detour<T>(&mut self, follow: impl FnOnce(&mut Self) -> T) -> T {
        let (state, at) = (self.state.clone(), self.at);
        let result = follow(self);
        (self.state, self.at) = (state, at);
        result
    }

    fn enter_server(&mut self) -> Result<Route, String> {
        self.choose_server()?;
        if let Some(verify) = self.state.scope.unless_off("ssl_verify_client")
            && self.site.socket.is_tls
            && self.site.listener["tls"]["client_certificate"].is_null()
        {
            self.at = verify;
            return Err("all servers of a port must verify client certificates in the same way, and by a CA".to_owned());
        }
        if self.state.scope.is_closed() {
            return Ok(respond(503));
        }
        self.run_server()
    }

    fn run_server(&mut self) -> Result<Route, String> {
        self.state.is_rewritten = false;
        let flow = self.script(self.server())?;
        self.state.keeps_prefix = self.state.is_rewritten && matches!(flow, Flow::Break);
        match flow {
            Flow::Reply(route) => self.finish(route, Vec::new()),
            _ => self.dispatch(),
        }
    }

    /// Tries the names that are expressions, for a host that no other name has matched.
    fn choose_server(&mut self) -> Result<(), String> {
        let site = self.site;
        if !std::ptr::eq(site.server, site.socket.default) {
            return Ok(());
        }
        for &server in &site.socket.servers {
            for names in server.all("server_name") {
                for source in names.args.iter().filter_map(|it| it.strip_prefix('~')) {
                    self.at = names;
                    for own in site.domains.iter().filter(|it| *it != "*") {
                        if self.is_host(&Template::variable("host"), own)? {
                            return Ok(());
                        }
                    }
                    if self.is_match(&Template::variable("host"), source, true)? {
                        self.state.scope = site.socket.scope(server);
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    fn leave_location(&mut self) -> Result<(), String> {
        self.state.scope.0.truncate(2);
        self.state.is_rewritten = false;
        self.state.redirects += 1;
        self.cx.spend(200)?;
        match self.state.redirects > REDIRECTS_MAX {
            true => Err("the internal redirects form a cycle".to_owned()),
            false => Ok(()),
        }
    }

    /// Makes the location of the current path the scope.
    fn locate(&mut self) -> Result<Found, String> {
        self.leave_location()?;
        let found = self.find_location(self.server())?;
        if let Some(internal) = self.state.scope.get("internal")
            && self
                .location()
                .is_some_and(|it| locations::split(it).0 != "=")
        {
            self.cx
                .internal
                .entry(&internal.at)
                .or_insert((internal, false))
                .1 |= self.state.is_internal;
        }
        Ok(found)
    }

    fn find_location(&mut self, block: &'a Directive) -> Result<Found, String> {
        let entries = self
            .cx
            .locations
            .entry(std::ptr::from_ref(block))
            .or_insert_with(|| locations::ordered(block).into())
            .clone();
        let (depth, uri, mut has_prefix) =
            (self.state.scope.0.len(), self.state.uri.clone(), false);
        for entry in entries.iter() {
            if !self.state.is_internal {
                self.at = entry.location;
            }
            if has_prefix && !matches!(entry.role, Role::Regex(_)) {
                continue;
            }
            let is_match = self.test_path(&uri, &entry.paths)?;
            if uri.as_text().is_none() && self.state.index.is_none() {
                self.grade_path_test(&entry.paths, is_match);
            }
            if !is_match {
                continue;
            }
            self.state.scope.0.truncate(depth);
            self.state.scope.0.push(entry.location);
            if let Paths::Regex(regex) = &entry.paths {
                self.capture(&uri, regex);
            }
            match &entry.role {
                Role::Regex(Some(error)) => return Err(error.clone()),
                Role::AddSlash => return Ok(Found::AddSlash(format!("{}/", entry.paths.start()))),
                role => match (self.find_location(entry.location)?, role) {
                    (Found::Tentative, Role::EarlyPrefix) => has_prefix = true,
                    (Found::Tentative, Role::Exact | Role::Regex(_)) => return Ok(Found::Final),
                    (found, _) => return Ok(found),
                },
            }
        }
        Ok(Found::Tentative)
    }

    fn dispatch(&mut self) -> Result<Route, String> {
        let found = self.locate()?;
        self.report_redirect();
        if self.state.scope.get("internal").is_some() && !self.state.is_internal {
            return self.finish(respond(404), Vec::new());
        }
        self.limit_length();
        match found {
            Found::AddSlash(path) => {
                let route = self.redirect(301, &Template::from(&*path).then(&self.state.query))?;
                self.finish(route, Vec::new())
            }
            _ => self.enter_location(),
        }
    }

    /// An internal redirect to a path or a named location.
    fn go_to(&mut self, target: &Template) -> Result<Route, String> {
        (self.state.is_internal, self.state.if_missing) = (true, None);
        let Some(name) = target.as_text().filter(|it| it.starts_with('@')) else {
            (self.state.uri, self.state.query) = target.split_before('?');
            self.state.scope.0.truncate(2);
            return self.run_server();
        };
        self.leave_location()?;
        let location = self.server().all("location").find(|it| it.arg(0) == name);
        self.state
            .scope
            .0
            .push(location.ok_or_else(|| format!("there is no location {name}"))?);
        self.report_redirect();
        self.enter_location()
    }

    fn enter_location(&mut self) -> Result<Route, String> {
        let flow = match self.location() {
            Some(location)
                if !self.state.scope.is_closed() && !self.enter_limit_except(location)? =>
            {
                self.script(location)?
            }
            _ => Flow::Next,
        };
        self.after_script(flow)
    }

    /// nginx runs none of the location's rewrites for the methods that are limited.
    fn enter_limit_except(&mut self, location: &'a Directive) -> Result<bool, String> {
        let Some(block) = location.get("limit_except") else {
            return Ok(false);
        };
        let mut methods = Vec::from_iter(block.args.iter().map(|it| it.to_ascii_uppercase()));
        methods.extend(
            methods
                .iter()
                .any(|it| it == "GET")
                .then(|| "HEAD".to_owned()),
        );
        methods.sort();
        methods.dedup();
        let is_limited = !self.test(&Test::Methods(methods))?;
        self.state.scope.0.extend(is_limited.then_some(block));
        Ok(is_limited)
    }

    fn after_script(&mut self, flow: Flow) -> Result<Route, String> {
        match flow {
            _ if self.state.scope.is_closed() => return Ok(respond(503)),
            Flow::Reply(route) => return self.finish(route, Vec::new()),
            Flow::Next | Flow::Last if self.state.is_rewritten => return self.dispatch(),
            _ => {}
        }
        let guards = self.guards()?;
        if guards.contains(&deny_all()) {
            return self.finish(respond(403), filters::limits(&guards));
        }
        if let Some(pass) = self.own("proxy_pass").or_else(|| self.own("grpc_pass")) {
            let route = self.forward(pass)?;
            let route = self.finish(route, guards)?;
            self.try_files_before(route)
        } else if self.own("stub_status").is_some() {
            self.finish(respond(404), guards)
        } else {
            self.serve_files(guards)
        }
    }

    /// Adds what applies to every response of the scope.
    fn finish(&mut self, mut route: Route, mut filters: Vec<Value>) -> Result<Route, String> {
        self.check_file_test(&route)?;
        if let Some(mut replacement) = self.error_pages(&mut route, &mut filters)? {
            prepend_filters(&mut replacement, filters);
            return Ok(replacement);
        }
        if route.get("to").is_none() {
            route["max_request_body"] = json!(self.state.length_max.map(crate::value::size));
        }
        self.declare_charset(&mut route);
        self.response_headers(&mut route);
        filters.extend(self.compression());
        route["filters"] = filters.into();
        self.report_differences(&route);
        if matches!(
            self.state.scope.text("access_log"),
            Some("off" | "/dev/null")
        ) {
            route["access_log"] = json!("none");
        }
        Ok(route)
    }
}

/// A request must pass the filters of each location on its way.
fn prepend_filters(route: &mut Value, mut filters: Vec<Value>) {
    filters.extend(route["filters"].as_array().into_iter().flatten().cloned());
    route["filters"] = crate::value::unique(filters).into();
}
