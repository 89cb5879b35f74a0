//! `auth_request`: the check, the variables from its response, and the redirect to sign in.

use proxy_config::filter::ext_authz::is_connection_header;
use serde_json::{Map, Value, json};

use super::{Flow, Request};
use crate::finding::Impact::{Behavior, Routing};
use crate::nginx::syntax::{Directive, SCRIPT, pieces};
use crate::nginx::template::{AUTH_HEADER, Part, Template};
use crate::nginx::upstream::Upstream;
use crate::value::{unique, without_defaults};

/// What forward auth sends by itself.
const CHECK_HEADERS: &str = "host x-real-ip x-original-uri x-original-url x-original-method x-request-id \
                             x-forwarded-for x-forwarded-host x-forwarded-proto x-forwarded-method x-forwarded-uri";
/// Recipes send these with every request to the service, which does not decide by them.
const UNUSED_HEADERS: [&str; 2] = ["x-forwarded-server", "x-auth-request-redirect"];
/// These are the same in a check as in its request.
const URL_VARIABLES: [&str; 4] = ["scheme", "host", "http_host", "request_uri"];
/// Stands for the `Location` of the service's 401. Its query keeps it a fixed text in a route.
const SERVICE_LOCATION: &str = "https://service.invalid/?location";

/// The variable that a directive defines.
fn variable_name(set: &Directive) -> String {
    set.arg(0).trim_start_matches('$').to_ascii_lowercase()
}

fn is_about_url(text: &str) -> bool {
    pieces(text)
        .filter_map(|it| it.variable)
        .all(|it| URL_VARIABLES.contains(&it))
}

impl<'a> Request<'_, 'a> {
    pub(super) fn auth_request(&mut self, auth: &'a Directive) -> Result<Value, String> {
        self.at = auth;
        let (mut spec, mut headers) = (self.detour(|it| it.check_request(auth))?, Vec::new());
        for set in self.state.scope.all("auth_request_set") {
            let (name, source) = (variable_name(set), set.arg(1));
            let value = match source.strip_prefix("$upstream_http_") {
                Some(header) => {
                    let header = header.to_ascii_lowercase().replace('_', "-");
                    let value = Template::variable(&format!("{AUTH_HEADER}{header}"));
                    headers.extend(Some(header).filter(|it| it != "set-cookie"));
                    value
                }
                None if is_about_url(source) => self.value(source)?,
                // No other variable has this name, so each use is reported.
                None => Template::variable(&format!("{{{name}}}")),
            };
            self.state.variables.insert(name, value);
        }
        self.report(
            Behavior,
            "the client receives the service's own denial, and all cookies that it sets",
        );
        self.report(
            Behavior,
            "the service and the sign-in page get the normalized path, and the host with its port",
        );
        if !headers.is_empty() {
            self.report(Behavior, "the upstream also gets each header of `auth_request_set` under the service's name for it");
        }
        spec["upstream_headers"] = json!(unique(headers));
        spec["sign_in"] = json!(self.sign_in());
        Ok(json!({"ext_authz": without_defaults(spec)}))
    }

    /// Makes the check's location the scope. Like any request, a check first passes the server's
    /// own rewrites, and then the body limit of its location.
    fn locate_check(&mut self, auth: &'a Directive) -> Result<(), String> {
        (self.state.uri, self.state.query, self.state.is_internal) =
            (auth.arg(0).into(), Template::default(), true);
        (self.state.keeps_prefix, self.state.is_rewritten) = (false, false);
        self.state.scope.0.truncate(2);
        let flow = self.script(self.server())?;
        if matches!(flow, Flow::Reply(_)) || self.state.is_rewritten {
            return Err(format!(
                "the server's `{}` on line {} also applies to the check; move it into a location",
                self.at.name, self.at.at.line
            ));
        }
        self.at = auth;
        self.locate()?;
        let own = self.state.length_max.unwrap_or(u64::MAX);
        if self.own_body_limit().is_some_and(|it| it < own) {
            self.report(Routing, "a body above the `client_max_body_size` of the check's location is accepted, where nginx responds with 500; give both locations the same limit");
        }
        Ok(())
    }

    fn check_request(&mut self, auth: &'a Directive) -> Result<Value, String> {
        self.locate_check(auth)?;
        let location = self.location().filter(|it| {
            !self.state.scope.is_closed() && it.all(SCRIPT).all(|it| it.name == "set")
        });
        let (location, pass) = location
            .zip(self.own("proxy_pass"))
            .ok_or("its location must only forward, with `proxy_pass`")?;
        self.script(location)?;
        let (upstream, target) = self.upstream(pass)?;
        if self
            .state
            .scope
            .text("proxy_method")
            .is_some_and(|it| it != "GET")
        {
            return Err("the check is always a GET".to_owned());
        }
        let path = target
            .as_text()
            .ok_or("the URL of the check depends on the request")?;
        let cluster = upstream.cluster(&self.state.scope, self.cx)?;
        let mut spec = json!({"protocol": "forward_auth", "cluster": cluster, "path": path, "status_on_error": 500});
        self.check_headers(&upstream, &mut spec)?;
        Ok(spec)
    }

    /// A header that nginx withholds is sent empty, so that the client's value cannot take its place.
    fn check_headers(&mut self, upstream: &Upstream<'a>, spec: &mut Value) -> Result<(), String> {
        let mut fixed = Map::from_iter([("host".to_owned(), json!(upstream.host()))]);
        let mut copied = vec!["authorization".to_owned(), "cookie".to_owned()];
        let withholds = self.state.scope.text("proxy_pass_request_headers") == Some("off");
        if withholds {
            fixed.extend(copied.iter().map(|name| (name.clone(), json!(""))));
        }
        for header in self.state.scope.all("proxy_set_header") {
            let (name, source) = (header.arg(0).to_ascii_lowercase(), header.arg(1));
            if is_connection_header(&name) {
                continue;
            }
            fixed.shift_remove(&name);
            let value = self.value(source)?;
            if let Some(text) = value.as_text() {
                fixed.insert(name, json!(text));
            } else if UNUSED_HEADERS.contains(&name.as_str()) {
                self.cx.report(
                    header,
                    Behavior,
                    "this header is empty in the check of `auth_request`",
                );
                fixed.insert(name, json!(""));
            } else if source == format!("$http_{}", name.replace('-', "_")) {
                copied.push(name);
            } else if !CHECK_HEADERS.split(' ').any(|it| it == name) {
                return Err(format!(
                    "the header {name} of the check depends on the request"
                ));
            }
        }
        spec["service_headers"] = fixed.into();
        spec["request_headers"] = json!(withholds.then(|| unique(copied)));
        Ok(())
    }

    /// The `sign_in` of forward auth, from the page for 401.
    pub(super) fn sign_in(&mut self) -> Option<Value> {
        self.state.scope.unless_off("auth_request")?;
        let page = self.page_for(401)?;
        let mut location = |named: &str| self.detour(|it| it.sign_in_location(page, named));
        let follows = location(SERVICE_LOCATION)?.as_text() == Some(SERVICE_LOCATION);
        let written = location("");
        let scheme = format!("{}://", self.site.socket.scheme());
        let origin = Template::from(&*scheme).then(&Template::variable("host"));
        let own = written.and_then(|it| SignInPage::of(&it, &origin));
        let own_url = origin.then(&Template::request_uri());
        if own
            .as_ref()
            .is_some_and(|it| it.is_absolute() && it.back != own_url)
        {
            self.cx.report(
                page,
                Behavior,
                "the page to return to has the request's own scheme and host",
            );
        }
        let own = own.as_ref().map(SignInPage::to_json);
        let mut spec = own.or_else(|| follows.then(|| json!({})))?;
        spec["follow_location"] = json!(follows);
        self.cx.report(page, Behavior, "a GET, a HEAD or a browser's form gets a 302 to the sign-in page with the protected location's headers, and other requests get the 401");
        Some(without_defaults(spec))
    }

    /// Where `page` sends a browser, if the 401 has the `Location` `named`.
    fn sign_in_location(&mut self, page: &'a Directive, named: &str) -> Option<Template> {
        (self.at, self.state.is_error_page) = (page, true);
        let target = page.args.last()?.as_str();
        for set in self.state.scope.all("auth_request_set") {
            if set.arg(1) == "$upstream_http_location" {
                self.state
                    .variables
                    .insert(variable_name(set), named.into());
            }
        }
        // Skein escapes the page to return to by itself.
        let mut blocks = self.state.scope.0.clone();
        blocks.extend(self.server().all("location").find(|it| it.arg(0) == target));
        for set in blocks.into_iter().flat_map(|it| it.all("set_escape_uri")) {
            let value = self.value(set.arg(1)).ok()?;
            self.state.variables.insert(variable_name(set), value);
        }
        let url = self.value(target).ok()?;
        if !url.start().starts_with(['/', '@']) {
            return url.to_header().ok().map(|it| it.sent);
        }
        let route = self.go_to(&url).ok()?;
        // nginx serves these pages of oauth2-proxy in place. They also work at their own URL.
        if route["to"].is_string() && self.state.scope.get("internal").is_none() {
            let (path, _) = url.split_before('?');
            let path = path
                .as_text()
                .filter(|it| it.ends_with("/oauth2/sign_in") || it.ends_with("/oauth2/start"))?;
            let named = route
                .request_headers
                .get("x-auth-request-redirect")
                .cloned();
            let back = named.filter(|it| it.ends_with(&Template::request_uri()));
            let back = back.unwrap_or_else(Template::request_uri);
            return Some(Template::from(&*format!("{path}?rd=")).then(&back));
        }
        route.location
    }
}

/// A `Location` that ends with a parameter such as `rd=$request_uri`.
struct SignInPage {
    url: String,
    parameter: String,
    /// The parameter's value: the page to return to.
    back: Template,
}

impl SignInPage {
    fn of(location: &Template, origin: &Template) -> Option<Self> {
        let parts = location.parts();
        let parts = parts.strip_prefix(origin.parts()).unwrap_or(parts);
        let [Part::Text(head), rest @ ..] = parts else {
            return None;
        };
        let (url, last) = head.rsplit_once(['?', '&'])?;
        let (parameter, start) = last.split_once('=')?;
        let back = Template::from(start).then(&Template::from_iter(rest.to_vec()));
        let is_last = !back.has_text(|text| text.contains(['?', '&']));
        (is_last && back.ends_with(&Template::request_uri()) && !url.contains('%')).then(|| Self {
            url: url.to_owned(),
            parameter: parameter.to_owned(),
            back,
        })
    }

    fn is_absolute(&self) -> bool {
        self.url.starts_with('/') && self.back.has_text(|text| text.contains("://"))
    }

    fn to_json(&self) -> Value {
        json!({"url": self.url, "return_parameter": self.parameter, "absolute_return": self.is_absolute()})
    }
}
