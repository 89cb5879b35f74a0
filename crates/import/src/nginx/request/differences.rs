//! Reports where the proxy itself differs from nginx, at the directives that this affects.

use serde_json::Value;

use super::Request;
use crate::finding::Impact::{Behavior, Security};
use crate::nginx::syntax::Directive;

const SERVER: [&str; 4] = [
    "errors have Skein's own bodies",
    "a path with %2F or %5C gets a 400 if decoding it could change the route or a filter's decision",
    "a path with a backslash, or with a dot segment before `;`, gets a 400",
    "dot segments and repeated leading slashes are removed from the path in upstream requests, redirects and headers",
];
const UPSTREAM: [&str; 3] = [
    "an unreachable upstream causes a 503 instead of a 502",
    "the upstream receives X-Request-Id, and X-Forwarded-For and X-Forwarded-Proto even if they are not set",
    "the upstream's Server header is forwarded",
];

impl Request<'_, '_> {
    pub(super) fn report_differences(&mut self, route: &Value) {
        let (scope, server) = (self.state.scope.clone(), self.server());
        let block = self.location().unwrap_or(server);
        let mut all = Vec::from_iter(SERVER.map(|it| (server, it)));
        let listens = || server.all("listen");
        let listen = listens().next().unwrap_or(server);
        let is_dual_stack = self.site.listener["bind"]
            .as_str()
            .is_some_and(|it| it.starts_with(':') || it.starts_with("[::]"));
        if is_dual_stack && !listens().any(|it| it.arg(0).starts_with("[::]")) {
            all.push((listen, "the port also accepts IPv6 clients"));
        }
        if !self.site.socket.has("http2") && !scope.is_on("http2") {
            all.push((listen, "the port also accepts HTTP/2"));
        }
        let pass = self.own("proxy_pass").or_else(|| self.own("grpc_pass"));
        match pass.filter(|_| route["to"].is_string()) {
            Some(pass) => self.report_forwarding(pass, route),
            None if scope.text("client_max_body_size") == Some("0") => {}
            None => all.push((
                block,
                "a body that is not forwarded is discarded without a 413, whatever its size",
            )),
        }
        if route["redirect"].is_object() && route["redirect"]["scheme"].is_null() {
            all.push((
                block,
                "a redirect to a path keeps the host and port that the client sent",
            ));
        }
        if route["redirect"]["path_regex"].is_object() {
            all.push((block, "a redirect keeps the escapes of the client's path"));
        }
        if route["files"].is_object() {
            all.push((block, "files have Skein's own ETags"));
        }
        all.extend(
            scope
                .unless_off("expires")
                .map(|it| (it, "only Cache-Control is set, and not Expires")),
        );
        if route["to"].is_string()
            || matches!(
                route["respond"]["status"].as_u64(),
                Some(202 | 203 | 205 | 207..=300)
            )
        {
            let headers = scope
                .all("add_header")
                .into_iter()
                .filter(|it| !it.has("always"));
            all.extend(headers.map(|it| (it, "the header is added for every status below 400")));
        }
        for (at, text) in all {
            self.cx.report(at, Behavior, text);
        }
    }

    fn report_forwarding(&mut self, pass: &Directive, route: &Value) {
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
            (
                is_http && route["upgrades"].is_null(),
                "a WebSocket request gets a 403, because Upgrade is not forwarded",
            ),
            (
                scope.is_on("proxy_intercept_errors"),
                "an error page keeps the upstream's other headers",
            ),
        ];
        for text in cases
            .into_iter()
            .filter(|it| it.0)
            .map(|it| it.1)
            .chain(UPSTREAM)
        {
            self.cx.report(pass, Behavior, text);
        }
        for header in scope.all(&pass.name.replace("pass", "set_header")) {
            let name = header.arg(0).to_ascii_lowercase();
            let value = route["headers"]["request"]["set"][&name]
                .as_str()
                .unwrap_or_default();
            if name != "x-forwarded-for"
                && value.contains("%REQ(x-forwarded-for)%")
                && !header.arg(1).contains("proxy_add_x_forwarded_for")
            {
                self.cx.report(header, Security, "$http_x_forwarded_for also lists the peer here; use `set_real_ip_from` and $remote_addr");
            }
            if value.contains("%REQ(:authority)%") && header.arg(1).contains("$host") {
                self.cx.report(
                    header,
                    Behavior,
                    "$host includes any port that the client sent",
                );
            }
        }
    }
}
