//! Generates virtual hosts and requests from few enough parts that they often meet.

use std::fmt::Write as _;

use rand::RngExt as _;
use rand::rngs::SmallRng;

/// The host of the generated virtual host. CONNECT needs the port.
pub(super) const HOST: &str = "a.test:81";
/// The response header with the index of the route.
pub(super) const ROUTE_HEADER: &str = "x-route";
const DENY_ALL: &str = "authorize: {deny: [{client_ips: [127.0.0.0/8]}]}";

const MATCHES: [&str; 9] = [
    "",
    "path_prefix: /a",
    "path_prefix: /a/b",
    "path: /b",
    "path_regex: '/[ab]'",
    "methods: [POST, PUT]",
    "path_prefix: /a, methods: [PUT]",
    "headers: [{name: x-team, exact: red}]",
    "client_ips: [10.0.0.0/8]",
];
const PATHS: [&str; 10] = [
    "/", "/a", "/a", "/b", "/b", "/a/b", "/a/../b", "/a?q=1", "/a%2Fb", "/c%2Fd",
];
/// Each method with its headers.
const HEADS: [(&str, &[(&str, &str)]); 11] = [
    ("GET", &[]),
    ("GET", &[("x-team", "red")]),
    ("HEAD", &[]),
    ("POST", &[("content-length", "4")]),
    ("POST", &[("content-length", "5")]),
    ("PUT", &[("content-length", "9"), ("x-team", "red")]),
    ("CONNECT", &[]),
    ("GET", WEBSOCKET),
    ("HEAD", WEBSOCKET),
    ("GET", &[("connection", "upgrade"), ("upgrade", "other")]),
    ("OPTIONS", PREFLIGHT),
];
const WEBSOCKET: &[(&str, &str)] = &[("connection", "upgrade"), ("upgrade", "websocket")];
const PREFLIGHT: &[(&str, &str)] = &[
    ("origin", "https://b.test"),
    ("access-control-request-method", "PUT"),
];

fn pick<T: Copy>(rng: &mut SmallRng, items: &[T]) -> T {
    items[rng.random_range(..items.len())]
}

/// One of `items` in a third of the calls, and otherwise nothing.
fn sometimes(rng: &mut SmallRng, items: &[&'static str]) -> &'static str {
    if rng.random_ratio(1, 3) {
        pick(rng, items)
    } else {
        ""
    }
}

/// The entries of a YAML flow collection, without the empty ones.
fn list(entries: &[&str]) -> String {
    Vec::from_iter(entries.iter().copied().filter(|it| !it.is_empty())).join(", ")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Forward,
    Respond(u16),
    Redirect,
    Files,
    FilesOrForward,
}

#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) action: Action,
    conditions: &'static str,
    settings: String,
    filter: &'static str,
}

impl Route {
    fn generate(rng: &mut SmallRng) -> Self {
        use Action::{Files, FilesOrForward, Forward, Redirect, Respond};
        let action = match rng.random_range(0..9) {
            0 => Respond(202),
            1 => Respond(410),
            2 => Redirect,
            3 => Files,
            4 => FilesOrForward,
            _ => Forward,
        };
        let pages = [
            "maintenance: {root: ROOT, path: /down.html}",
            "maintenance: {root: ROOT, path: /absent.html}",
        ];
        let upgrades = ["upgrades: [websocket]", "upgrades: [connect]"];
        let forwards = matches!(action, Forward | FilesOrForward);
        let settings = [
            sometimes(rng, &pages),
            sometimes(rng, &["max_request_body: 4B"]),
            Some(sometimes(rng, &upgrades))
                .filter(|_| forwards)
                .unwrap_or_default(),
        ];
        let cors = "cors: {origins: ['https://b.test'], methods: [PUT]}";
        Self {
            action,
            conditions: pick(rng, &MATCHES),
            settings: list(&settings),
            filter: sometimes(rng, &[DENY_ALL, cors]),
        }
    }

    pub(super) fn denies(&self) -> bool {
        self.filter == DENY_ALL
    }

    fn yaml(&self, index: usize) -> String {
        let action = match self.action {
            Action::Forward => format!("to: c{index}"),
            Action::Respond(status) => format!("respond: {{status: {status}}}"),
            Action::Redirect => "redirect: {host: other.test}".to_owned(),
            Action::Files => "files: {root: ROOT}".to_owned(),
            Action::FilesOrForward => format!("files: {{root: ROOT}}, to: c{index}"),
        };
        let fields = list(&[
            &format!("match: {{{}}}", self.conditions),
            &action,
            &self.settings,
            &format!("filters: [{}]", self.filter),
            &format!("headers: {{response: {{set: {{{ROUTE_HEADER}: '{index}'}}}}}}"),
        ]);
        format!("{{{fields}}}")
    }
}

/// A virtual host. Its route with the index `n` forwards to the cluster `cn`.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub(super) routes: Vec<Route>,
    escaped_slashes: &'static str,
    edition: &'static str,
}

impl Site {
    pub(super) const ROUTES_MAX: usize = 4;

    pub(super) fn generate(rng: &mut SmallRng) -> Self {
        let count = rng.random_range(1..=Self::ROUTES_MAX);
        Self {
            routes: (0..count).map(|_| Route::generate(rng)).collect(),
            escaped_slashes: pick(rng, &["keep", "decode", "refuse"]),
            edition: pick(rng, &["v0.2", "v0.4"]),
        }
    }

    /// This site, but the route at `index` denies every request.
    pub(super) fn with_denial(&self, index: usize) -> Self {
        let mut site = self.clone();
        site.routes[index].filter = DENY_ALL;
        site
    }

    /// The document, with these entries of `expect`.
    pub(super) fn yaml(&self, expect: &str) -> String {
        let routes = self.routes.iter().enumerate();
        let routes = Vec::from_iter(routes.map(|(index, route)| route.yaml(index)));
        self.document(&routes, expect)
    }

    /// A document that forwards every request. It has the same conditions, so that the traffic
    /// sample keeps what they read.
    pub(super) fn permissive_yaml(&self) -> String {
        let conditions = self.routes.iter().map(|it| it.conditions).chain([""]);
        let route = |it| format!("{{match: {{{it}}}, to: old, upgrades: ['*', connect]}}");
        self.document(&Vec::from_iter(conditions.map(route)), "")
    }

    fn document(&self, routes: &[String], expect: &str) -> String {
        format!(
            "{{kind: Defaults, edition: {}}}\n---\n\
             {{kind: VirtualHost, name: site, domains: [a.test], escaped_slashes: {},\n \
             routes: [\n  {}],\n expect: [{expect}]}}",
            self.edition,
            self.escaped_slashes,
            routes.join(",\n  ")
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) headers: &'static [(&'static str, &'static str)],
}

impl Request {
    pub(super) fn generate(rng: &mut SmallRng) -> Self {
        let ((method, headers), path) = (pick(rng, &HEADS), pick(rng, &PATHS));
        Self {
            method,
            path: if method == "CONNECT" { "/" } else { path },
            headers,
        }
    }

    pub(super) fn http1(&self) -> String {
        let Self { method, path, .. } = *self;
        let target = if method == "CONNECT" { HOST } else { path };
        let mut text = format!("{method} {target} HTTP/1.1\r\nhost: {HOST}\r\n");
        let mut length = 0;
        for &(name, value) in self.headers {
            write!(text, "{name}: {value}\r\n").unwrap();
            if name == "content-length" {
                length = value.parse().unwrap();
            }
        }
        text + "\r\n" + &"x".repeat(length)
    }

    /// An entry of `expect` with this `result`.
    pub(super) fn expectation(&self, result: &str) -> String {
        let Self { method, path, .. } = self;
        let headers = self.headers.iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| format!("{name}: '{value}'")));
        format!(
            "{{get: '{path}', method: {method}, host: '{HOST}', client_ip: 127.0.0.1, \
             headers: {{{}}}, {result}}}",
            headers.join(", ")
        )
    }
}
