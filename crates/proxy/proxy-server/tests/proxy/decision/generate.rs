//! Generates virtual hosts and requests from few enough parts that they often meet.

use rand::RngExt as _;
use rand::rngs::SmallRng;

/// The host of most requests. CONNECT needs the port.
pub(super) const HOST: &str = "a.test:81";
/// The listener rejects this host if there is a Service.
pub(super) const SERVICE_HOST: &str = "api.skein:81";
/// The listener's certificate has these names. The first is that of [`HOST`].
pub(super) const SERVER_NAMES: [&str; 2] = ["a.test", "b.test"];
/// The response header with the index of the route.
pub(super) const ROUTE_HEADER: &str = "x-route";
const DENY_ALL: &str = "authorize: {deny: [{client_ips: [127.0.0.0/8]}]}";
const CORS: &str = "cors: {origins: ['https://b.test'], methods: [PUT]}";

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
const HEADS: [(&str, &[(&str, &str)]); 14] = [
    ("GET", &[]),
    ("GET", &[("x-team", "red")]),
    ("HEAD", &[]),
    ("POST", &[("content-length", "4")]),
    ("POST", &[("content-length", "5")]),
    ("PUT", &[("content-length", "9"), ("x-team", "red")]),
    ("POST", CHUNKED),
    ("PUT", CHUNKED),
    ("CONNECT", &[]),
    ("GET", WEBSOCKET),
    ("HEAD", WEBSOCKET),
    ("GET", OTHER_UPGRADE),
    ("GET", OTHER_UPGRADE),
    ("OPTIONS", PREFLIGHT),
];
const WEBSOCKET: &[(&str, &str)] = &[("connection", "upgrade"), ("upgrade", "websocket")];
const OTHER_UPGRADE: &[(&str, &str)] = &[("connection", "upgrade"), ("upgrade", "other")];
const CHUNKED: &[(&str, &str)] = &[("transfer-encoding", "chunked")];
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
    filters: String,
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
            "maintenance: {root: ROOT, path: /down.html, status: 200}",
            "maintenance: {root: ROOT, path: /empty.html, status: 200}",
        ];
        let upgrades = [
            "upgrades: [websocket]",
            "upgrades: [connect]",
            "upgrades: [other]",
        ];
        let forwards = matches!(action, Forward | FilesOrForward);
        let settings = [
            sometimes(rng, &pages),
            sometimes(rng, &["max_request_body: 4B"]),
            sometimes(rng, &["skip_filters: [authorize]", "skip_filters: [cors]"]),
            match sometimes(rng, &upgrades) {
                upgrade if forwards => upgrade,
                _ => Default::default(),
            },
        ];
        Self {
            action,
            conditions: pick(rng, &MATCHES),
            settings: list(&settings),
            filters: sometimes(rng, &[DENY_ALL, CORS]).to_owned(),
        }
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
            &format!("filters: [{}]", self.filters),
            &format!("headers: {{response: {{set: {{{ROUTE_HEADER}: '{index}'}}}}}}"),
        ]);
        format!("{{{fields}}}")
    }
}

/// A listener and a virtual host. The route with the index `n` forwards to the cluster `cn`.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub(super) routes: Vec<Route>,
    escaped_slashes: &'static str,
    listener_filter: &'static str,
    sni_domains: &'static str,
    service: &'static str,
}

impl Site {
    pub(super) const ROUTES_MAX: usize = 4;

    pub(super) fn generate(rng: &mut SmallRng) -> Self {
        let count = rng.random_range(1..=Self::ROUTES_MAX);
        Self {
            routes: (0..count).map(|_| Route::generate(rng)).collect(),
            escaped_slashes: pick(rng, &["keep", "decode", "refuse"]),
            listener_filter: sometimes(rng, &[DENY_ALL, CORS, CORS]),
            sni_domains: pick(rng, &["", "a.test", "b.test", "b.test, '*'"]),
            service: pick(rng, &["", "{kind: Service, name: api}\n---\n"]),
        }
    }

    /// This site, but the routes at the selected indexes also deny what meets `rule`.
    pub(super) fn with_denial(&self, rule: &str, is_selected: impl Fn(usize) -> bool) -> Self {
        let mut site = self.clone();
        let filter = format!("{{name: closed, authorize: {{deny: [{rule}]}}}}");
        for index in (0..site.routes.len()).filter(|it| is_selected(*it)) {
            site.routes[index].filters = list(&[&site.routes[index].filters, &filter]);
        }
        site
    }

    /// The documents, with these entries of `expect`.
    pub(super) fn yaml(&self, expect: &str) -> String {
        let routes = self.routes.iter().enumerate();
        let routes = Vec::from_iter(routes.map(|(index, route)| route.yaml(index)));
        self.document(&routes, expect)
    }

    /// Documents that forward every request. They have the same conditions, so that the traffic
    /// sample keeps what they read.
    pub(super) fn permissive_yaml(&self) -> String {
        let conditions = self.routes.iter().map(|it| it.conditions).chain([""]);
        let route = |it| format!("{{match: {{{it}}}, to: old, upgrades: ['*', connect]}}");
        let open = Self {
            listener_filter: "",
            sni_domains: "",
            service: "",
            ..self.clone()
        };
        open.document(&Vec::from_iter(conditions.map(route)), "")
    }

    fn document(&self, routes: &[String], expect: &str) -> String {
        let Self {
            escaped_slashes,
            listener_filter,
            sni_domains,
            service,
            ..
        } = self;
        format!(
            "{service}\
             {{LISTENER, filters: [{listener_filter}], sni_domains: [{sni_domains}]}}\n---\n\
             {{kind: VirtualHost, name: site, domains: ['*'], escaped_slashes: {escaped_slashes},\n \
             routes: [\n  {}],\n expect: [{expect}]}}",
            routes.join(",\n  ")
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) method: &'static str,
    pub(super) host: &'static str,
    pub(super) path: &'static str,
    pub(super) headers: &'static [(&'static str, &'static str)],
    /// `None` without TLS.
    pub(super) server_name: Option<&'static str>,
    pub(super) is_http2: bool,
}

impl Request {
    pub(super) fn generate(rng: &mut SmallRng) -> Self {
        let ((method, headers), path) = (pick(rng, &HEADS), pick(rng, &PATHS));
        Self {
            method,
            host: if rng.random_ratio(1, 12) {
                SERVICE_HOST
            } else {
                HOST
            },
            path: if method == "CONNECT" { "/" } else { path },
            headers,
            server_name: rng.random_ratio(1, 4).then(|| pick(rng, &SERVER_NAMES)),
            // The upstream does not perform a WebSocket handshake.
            is_http2: rng.random_ratio(1, 3) && headers != WEBSOCKET,
        }
    }

    pub(super) fn url(&self) -> String {
        let scheme = self.server_name.map_or("http", |_| "https");
        format!("{scheme}://{}{}", self.host, self.path)
    }

    /// In HTTP/2, the body has no `Content-Length`.
    pub(super) fn is_chunked(&self) -> bool {
        self.headers == CHUNKED
    }

    pub(super) fn is_extended_connect(&self) -> bool {
        self.is_http2 && self.headers == OTHER_UPGRADE
    }

    /// A chunked POST reaches a route's limit, and a chunked PUT exceeds it.
    pub(super) fn body(&self) -> &'static str {
        let length = match self.headers.first() {
            Some(("content-length", length)) => length.parse().unwrap(),
            _ if self.is_chunked() => 4 + usize::from(self.method == "PUT"),
            _ => 0,
        };
        &"123456789"[..length]
    }

    /// An `authorize` rule that only this request meets, as far as routes distinguish requests.
    pub(super) fn rule(&self) -> String {
        let Self { method, path, .. } = self;
        let invert = !self.headers.contains(&("x-team", "red"));
        format!(
            "{{client_ips: [127.0.0.0/8], methods: [{method}], path: {path}, \
             headers: [{{name: x-team, exact: red, invert: {invert}}}]}}"
        )
    }

    /// An entry of `expect` with this `result`.
    pub(super) fn expectation(&self, result: &str) -> String {
        let Self {
            method, host, path, ..
        } = self;
        let headers = self.headers.iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| format!("{name}: '{value}'")));
        format!(
            "{{get: '{path}', method: {method}, host: '{host}', client_ip: 127.0.0.1, \
             headers: {{{}}}, {result}}}",
            headers.join(", ")
        )
    }
}
