//! Reports where the proxy itself differs from nginx, at the directives that this affects.

use serde_json::Value;

use super::{Request, Route};
use crate::finding::Impact::{Behavior, Security};
use crate::nginx::syntax::{Directive, Scope};
use crate::nginx::template::FORWARDED_FOR;
use crate::value::items;

pub(super) const OTHER_LOCATION: &str = "across an internal redirect, an error or a directory's 301 may have the other location's headers and page";
pub(super) const REFUSED_UPGRADE: &str =
    "a WebSocket request gets a 403, because Upgrade is not forwarded";
const SERVER: [&str; 3] = [
    "errors have Skein's own bodies, and files its own ETags",
    "a path with %2F or %5C gets a 400 if decoding it could change a decision, as does one with a backslash or `..;`",
    "upstream requests, redirects and headers lose the path's dot segments, and repeated slashes beside them or at its start",
];
const UPSTREAM: [&str; 2] = [
    "an unreachable upstream causes a 503 instead of a 502",
    "the upstream receives X-Request-Id, X-Forwarded-For and X-Forwarded-Proto even if they are not set, and its Server header is forwarded",
];

/// The arguments of the directives that shape an error response.
fn error_settings<'a>(scope: &Scope<'a>) -> Vec<&'a [String]> {
    let headers = scope
        .all("add_header")
        .into_iter()
        .filter(|it| it.has("always"));
    headers
        .chain(scope.all("error_page"))
        .map(|it| &*it.args)
        .collect()
}

impl Request<'_, '_> {
    /// One route stands for all the locations that a request enters.
    pub(super) fn report_redirect(&mut self) {
        if let Some(previous) = self.state.previous.replace(self.state.scope.clone())
            && !self.state.is_error_page
            && error_settings(&previous) != error_settings(&self.state.scope)
            && let Some(block) = previous.0.last()
        {
            self.cx.report(block, Behavior, OTHER_LOCATION);
        }
    }

    fn report_headers(&mut self, route: &Value) {
        let scope = &self.state.scope;
        let has_other_status = route["to"].is_string()
            || matches!(
                route["respond"]["status"].as_u64(),
                Some(202 | 203 | 205 | 207..=300)
            );
        let expires = scope.unless_off("expires");
        let mut all =
            Vec::from_iter(expires.map(|it| (it, "only Cache-Control is set, and not Expires")));
        for header in scope.all("add_header").into_iter().chain(expires) {
            if has_other_status && !header.has("always") {
                all.push((header, "the header is added for every status below 400"));
            }
        }
        let headers = scope.0.iter().flat_map(|it| it.all("add_header"));
        all.extend(headers.filter(|it| it.has("always")).map(|it| {
            (
                it,
                "the refusal of a malformed request has this header only if all locations add it",
            )
        }));
        if route["files"].is_object() {
            let encoders = ["gzip", "gzip_static"]
                .into_iter()
                .filter_map(|it| scope.unless_off(it));
            all.extend(encoders.map(|it| {
                (
                    it,
                    "a request for a range gets it, instead of the whole compressed file",
                )
            }));
        }
        if items(&route["filters"])
            .iter()
            .any(|it| it["ext_authz"].is_object())
        {
            all.extend(scope.get("auth_request").map(|it| (it, "Cache-Control is `private` for files, and `no-store` for a redirect to sign in")));
        }
        for (at, text) in all {
            self.cx.report(at, Behavior, text);
        }
    }

    pub(super) fn report_differences(&mut self, route: &Route) {
        let (scope, server) = (self.state.scope.clone(), self.server());
        let block = self.location().unwrap_or(server);
        let mut all = Vec::from_iter(SERVER.map(|it| (server, it)));
        let listens = || server.all("listen");
        let listen = listens().next().unwrap_or(server);
        if self.site.socket.is_dual_stack() && !listens().any(|it| it.arg(0).starts_with("[::]")) {
            all.push((listen, "the port also accepts IPv6 clients"));
        }
        if !self.site.socket.has("http2") && !scope.is_on("http2") {
            all.push((listen, "the port also accepts HTTP/2"));
        }
        let pass = self.own("proxy_pass").or_else(|| self.own("grpc_pass"));
        if let Some(pass) = pass.filter(|_| route["to"].is_string()) {
            self.report_forwarding(pass, route);
        }
        if route["redirect"].is_object() && route["redirect"]["scheme"].is_null() {
            all.push((
                block,
                "a redirect to a path keeps the host and port that the client sent",
            ));
        }

        self.report_headers(route);
        for (at, text) in all {
            self.cx.report(at, Behavior, text);
        }
    }

    fn report_forwarding(&mut self, pass: &Directive, route: &Route) {
        let (scope, is_http) = (&self.state.scope, pass.name == "proxy_pass");
        let timeout = pass.name.replace("pass", "connect_timeout");
        let cases = [
            (
                scope.get(&timeout).is_none(),
                "connecting times out after 5 s instead of 60 s",
            ),
            (
                is_http && scope.text("proxy_http_version") != Some("1.1"),
                "the upstream receives HTTP/1.1 on pooled connections",
            ),
            (
                !scope.is_on("underscores_in_headers"),
                "headers with an underscore in their name are forwarded",
            ),
            (is_http && route["upgrades"].is_null(), REFUSED_UPGRADE),
        ];
        for text in cases
            .into_iter()
            .filter(|it| it.0)
            .map(|it| it.1)
            .chain(UPSTREAM)
        {
            self.cx.report(pass, Behavior, text);
        }
        if scope.is_on("proxy_intercept_errors") {
            for page in scope.all("error_page") {
                self.cx.report(
                    page,
                    Behavior,
                    "an error page keeps the upstream's other headers",
                );
            }
        }
        for header in scope.all(&pass.name.replace("pass", "set_header")) {
            let name = header.arg(0).to_ascii_lowercase();
            if name.contains('-') && self.reads_underscores() {
                let text = "a client's header that has this name with underscores is removed";
                self.cx.report(header, Behavior, text);
            }
            let value = route.request_headers.get(&name);
            let has = |variable| value.is_some_and(|it| it.has_variable(variable));
            if name != "x-forwarded-for"
                && has(FORWARDED_FOR)
                && !header.arg(1).contains("proxy_add_x_forwarded_for")
            {
                self.cx.report(header, Security, "$http_x_forwarded_for also lists the peer here; use `set_real_ip_from` and $remote_addr");
            }
            if header.arg(1).contains("$http_x_forwarded_proto") && name != "x-forwarded-proto" {
                let text = "$http_x_forwarded_proto is the scheme of the connection here, unless a trusted proxy sent it";
                self.cx.report(header, Behavior, text);
            }
            if has("host") && header.arg(1).contains("$host") {
                self.cx.report(
                    header,
                    Behavior,
                    "$host includes any port that the client sent",
                );
            }
        }
    }
}
