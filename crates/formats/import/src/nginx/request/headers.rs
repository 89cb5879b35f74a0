//! `proxy_set_header`, `add_header`, `expires` and their relatives.

use std::rc::Rc;

use serde_json::{Value, json};

use super::{Request, Route, UNTRUSTED_PROTO};
use crate::finding::Impact::{Behavior, Routing, Telemetry};
use crate::nginx::condition::Test;
use crate::nginx::grading::{Approximation, SCHEMES};
use crate::nginx::syntax::{Directive, parse_time, pieces};
use crate::nginx::template::{FORWARDED_FOR, HeaderValue, Part, Template};
use crate::nginx::upstream::Upstream;

/// Skein sets these itself, for each hop.
const FRAMING: &str = "connection content-length date expect keep-alive proxy-connection te transfer-encoding upgrade";
/// The variables that only describe how nginx handled a request.
const DIAGNOSTIC: &str = "upstream_cache_status request_time upstream_response_time upstream_connect_time \
                          upstream_header_time msec nginx_version remote_port server_addr http3";

impl<'a> Request<'_, 'a> {
    pub(super) fn request_headers(
        &mut self,
        upstream: &Upstream<'a>,
        route: &mut Route,
    ) -> Result<(), String> {
        route["rewrite"]["host"] = json!(upstream.host());
        for directive in self.state.scope.all(&upstream.setting("set_header")) {
            self.at = directive;
            let (name, text) = (directive.arg(0).to_ascii_lowercase(), directive.arg(1));
            match &*name {
                "host" => self.host(text, route)?,
                "upgrade" => {
                    let value = self.value(text)?;
                    let protocol = value.as_text().unwrap_or("*");
                    route["upgrades"] = json!((!protocol.is_empty()).then_some([protocol]));
                }
                "x-forwarded-proto" => self.forwarded_proto(text, route)?,
                "x-forwarded-for" => self.forwarded_for(text, route)?,
                "x-request-id" => {}
                _ if is_framing(&name) => {}
                _ => match self.header_value(text) {
                    Some(value) if value.text == format!("%REQ({name})%") => {}
                    Some(value) => route.set_request_header(&name, value),
                    None => remove(&mut route["headers"]["request"], &name),
                },
            }
        }
        for directive in self.state.scope.all(&upstream.setting("hide_header")) {
            if !is_framing(directive.arg(0))
                && !directive.arg(0).eq_ignore_ascii_case("x-request-id")
            {
                remove(&mut route["headers"]["response"], directive.arg(0));
            }
        }
        self.at = upstream.pass;
        let headers = self.state.scope.all(&upstream.setting("set_header"));
        if !headers
            .iter()
            .any(|it| it.arg(0).eq_ignore_ascii_case("x-forwarded-proto"))
        {
            self.keep_proto(route)?;
        }
        if route["upgrades"][0] == "*" {
            self.report(
                Behavior,
                "an upgrade to h2c is forwarded as a plain request",
            );
        }
        if route["rewrite"]["path"].is_string() || route["rewrite"]["path_regex"].is_object() {
            self.report(
                Behavior,
                "the upstream also gets the client's path, in x-envoy-original-path",
            );
        }
        Ok(())
    }

    /// Takes `$host:$server_port` for the client's `Host`.
    fn value_with_port(&mut self, text: &str) -> Result<Template, String> {
        if text.contains("$host:$server_port") {
            self.report(
                Behavior,
                "the header has the port that the client sent, if any",
            );
        }
        self.value(&text.replace("$host:$server_port", "$http_host"))
    }

    fn host(&mut self, text: &str, route: &mut Route) -> Result<(), String> {
        let value = self.value_with_port(text)?;
        route["rewrite"]["host"] = json!(value.as_text());
        match value.as_variable() {
            Some("http_host") => {}
            Some("host") => route["rewrite"]["strip_port"] = json!(true),
            Some(name) if name.starts_with("http_") => {
                route["rewrite"]["host_from_header"] =
                    json!(name["http_".len()..].replace('_', "-"))
            }
            _ if value.as_text().is_some() => {}
            _ if text
                .strip_prefix("$host:")
                .is_some_and(|it| it.parse::<u16>().is_ok()) =>
            {
                self.report(
                    Behavior,
                    "the upstream receives the port that the client sent",
                )
            }
            _ => self.report(
                Routing,
                "the upstream receives the host as the client sent it",
            ),
        }
        Ok(())
    }

    fn has_trusted_proxies(&self) -> bool {
        !self.site.listener["trusted_proxies"].is_null()
    }

    fn forwarded_proto(&mut self, text: &str, route: &mut Route) -> Result<(), String> {
        let (value, trusts) = (self.value(text)?, self.has_trusted_proxies());
        if value.as_variable() == Some("http_x_forwarded_proto") {
            if trusts {
                self.report(
                    Behavior,
                    "unless a trusted proxy sent this header, it is the scheme of the connection",
                );
            } else if text == "$http_x_forwarded_proto" || self.is_equal(&value, "")? {
                // Without a default, nginx can omit the header, and Skein cannot.
                self.report(Routing, UNTRUSTED_PROTO);
            } else {
                self.copy_proto(&value, route)?;
            }
        } else if trusts || value.as_text() != Some(self.site.socket.scheme()) {
            route.set_request_header("x-forwarded-proto", value.to_header()?);
        }
        Ok(())
    }

    /// nginx passes on the `https` of a balancer that ends TLS. Without it, applications redirect
    /// to HTTPS forever.
    fn keep_proto(&mut self, route: &mut Route) -> Result<(), String> {
        if self.has_trusted_proxies() {
            self.report(Behavior, "X-Forwarded-Proto is replaced by the scheme of the connection, unless the peer is in `trusted_proxies`");
            return Ok(());
        }
        self.report(Behavior, "an X-Forwarded-Proto that is not `https` is replaced by the scheme of the connection; to keep it, add the peer to `trusted_proxies`");
        let https = Rc::from([self.cx.regex("^https$", false)?]);
        if !self.site.socket.is_tls
            && self.test(&Test::Part("x-forwarded-proto".to_owned(), https))?
        {
            route.set_request_header("x-forwarded-proto", Template::from("https").to_header()?);
        }
        Ok(())
    }

    /// Skein replaces the header with the connection's scheme, so each other scheme gets a route.
    fn copy_proto(&mut self, received: &Template, route: &mut Route) -> Result<(), String> {
        for scheme in SCHEMES {
            if scheme != self.site.socket.scheme() && self.is_equal(received, scheme)? {
                route.set_request_header("x-forwarded-proto", Template::from(scheme).to_header()?);
                return Ok(());
            }
        }
        self.approximate(Approximation::UnknownScheme, "", false);
        Ok(())
    }

    /// Skein appends the peer to the list, and nginx the client.
    fn forwarded_for(&mut self, text: &str, route: &mut Route) -> Result<(), String> {
        let value = self.value(text)?;
        let (edit, entry) = match value.as_variable() {
            Some("proxy_add_x_forwarded_for") if !self.has_trusted_proxies() => return Ok(()),
            Some("proxy_add_x_forwarded_for") => ("add", Template::variable("remote_addr")),
            Some("http_x_forwarded_for") => ("add", Template::default()),
            _ => ("set", value.clone()),
        };
        let entry = entry.as_sent();
        let appended = match entry.parts() {
            [Part::Variable(first), rest @ ..] if first == FORWARDED_FOR => {
                Template::from_iter(rest.to_vec()).strip_prefix(",")
            }
            _ => None,
        };
        let (edit, entry) = appended.map_or((edit, entry), |rest| ("add", rest));
        let entry = entry.to_header()?;
        if edit == "set" {
            route.set_request_header("x-forwarded-for", entry);
        } else {
            route["headers"]["request"][edit]["x-forwarded-for"] = json!(entry.text);
        }
        Ok(())
    }

    /// `None` if the header is not sent.
    fn header_value(&mut self, text: &str) -> Option<HeaderValue> {
        let value = self.value_with_port(text);
        if value == Ok(Template::variable("host")) && !matches!(self.site.socket.port, 80 | 443) {
            self.report(Behavior, "$host includes any port that the client sent");
        }
        let copies = |part: &Part| matches!(part, Part::Variable(it) if it.starts_with("http_") && it != "http_host");
        if value.as_ref().is_ok_and(|it| it.parts().iter().any(copies)) {
            self.report(
                Behavior,
                "all values of a repeated header are copied, as in nginx from 1.23",
            );
        }
        value
            .and_then(|it| it.to_header())
            .inspect_err(|error| {
                let is_diagnostic = pieces(text)
                    .any(|piece| DIAGNOSTIC.split(' ').any(|it| Some(it) == piece.variable));
                self.report(
                    if is_diagnostic { Telemetry } else { Routing },
                    &format!("{error}, so the header is left out"),
                );
            })
            .ok()
            .filter(|it| !it.text.is_empty())
    }

    pub(super) fn response_headers(&mut self, route: &mut Route) {
        let is_error = route["respond"]["status"].as_u64() >= Some(400);
        self.add_headers(route, is_error);
        if let Some(expires) = self.state.scope.get("expires").filter(|_| !is_error)
            && let Some(mut value) = self.cache_control(expires)
        {
            if let Some(always) = route
                .pointer("/headers/response/add/cache-control")
                .and_then(Value::as_str)
            {
                value = format!("{value}, {always}");
            }
            route["headers"]["response_on_success"]["set"]["cache-control"] = json!(value);
        }
        for block in self.state.scope.0.clone() {
            block
                .all("more_clear_headers")
                .chain(block.all("more_set_headers"))
                .for_each(|it| self.more_headers(it, route));
        }
    }

    fn add_headers(&mut self, route: &mut Route, is_error: bool) {
        for directive in self.state.scope.all("add_header") {
            self.at = directive;
            let (name, is_always) = (
                directive.arg(0).trim_end_matches(':').to_ascii_lowercase(),
                directive.arg(2) == "always",
            );
            let is_automatic = is_framing(&name)
                || name == "x-request-id"
                || (name == "alt-svc" && self.site.listener["http3"] == true);
            if is_automatic || (is_error && !is_always) {
                continue;
            } else if matches!(&*name, "host" | "x-forwarded-for" | "x-forwarded-proto") {
                self.report(
                    Behavior,
                    "this is a request header, and is not added to responses",
                );
                continue;
            }
            let default = self.default_for(&name, directive.arg(1));
            // Forward auth passes on its cookies by itself.
            let Some(value) = self
                .header_value(default.unwrap_or_else(|| directive.arg(1)))
                .map(|it| it.text)
                .filter(|it| it != "%REQ(set-cookie)%")
            else {
                continue;
            };
            let edits = &mut route["headers"][if is_always {
                "response"
            } else {
                "response_on_success"
            }];
            let edit = match default {
                Some(_) => "add_if_absent",
                None if name == "content-type" => "set",
                None => "add",
            };
            let slot = &mut edits[edit][&name];
            match slot.as_str() {
                Some(_) if name == "set-cookie" => {
                    self.report(Routing, "a route can add only one cookie")
                }
                Some(first) if first != value && name != "content-type" => {
                    *slot = json!(format!("{first}, {value}"))
                }
                _ => *slot = json!(value),
            }
        }
    }

    /// The value of `variable`, if it is a map that has one only when the response lacks `header`.
    fn default_for(&self, header: &str, variable: &str) -> Option<&'a str> {
        let maps = self.site.socket.parent.all("map");
        let map = maps.filter(|it| it.arg(1) == variable).last()?;
        let (source, name) = map.arg(0).split_once("_http_")?;
        let hidden = self.state.scope.all("proxy_hide_header");
        let is_own = matches!(source, "$upstream" | "$sent")
            && name.replace('_', "-").eq_ignore_ascii_case(header)
            && !hidden
                .iter()
                .any(|it| it.arg(0).eq_ignore_ascii_case(header));
        let is_default = |entry: &Directive| entry.name.is_empty() || entry.arg(0).is_empty();
        let entry = map.children().iter().find(|it| it.name.is_empty())?;
        (is_own && map.children().iter().all(is_default)).then(|| entry.arg(0))
    }

    fn cache_control(&mut self, expires: &'a Directive) -> Option<String> {
        self.at = expires;
        let seconds = match &*self
            .text(expires.arg(0))
            .unwrap_or_else(|_| "unknown".to_owned())
        {
            "off" | "" => return None,
            "max" => parse_time("10y"),
            time if time == "epoch" || time.starts_with('-') => return Some("no-cache".to_owned()),
            time => parse_time(time.trim_start_matches('+')),
        };
        if seconds.is_none() {
            self.report(
                Behavior,
                "the time depends on the response or the clock, so no Cache-Control is added",
            );
        }
        seconds.map(|it| format!("max-age={}", it.as_secs()))
    }

    /// The directives of the headers-more module.
    fn more_headers(&mut self, directive: &'a Directive, route: &mut Route) {
        self.at = directive;
        for line in &directive.args {
            let (name, text) = line.split_once(':').unwrap_or((line, ""));
            if name.starts_with('-') || name.contains('*') {
                return self.report(Routing, "options and wildcards are not converted");
            }
            match self.header_value(text) {
                Some(value) => route.set_response_header(&name.trim().to_ascii_lowercase(), value),
                None => remove(&mut route["headers"]["response"], name),
            }
        }
    }
}

fn is_framing(name: &str) -> bool {
    FRAMING.split(' ').any(|it| it.eq_ignore_ascii_case(name))
}

fn remove(edits: &mut Value, name: &str) {
    let name = json!(name.to_ascii_lowercase());
    match &mut edits["remove"] {
        Value::Array(names) if names.contains(&name) => {}
        Value::Array(names) => names.push(name),
        none => *none = json!([name]),
    }
}
