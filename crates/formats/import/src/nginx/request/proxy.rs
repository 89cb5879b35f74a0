//! `proxy_pass` and `grpc_pass`: the upstream's path, timeouts, retries and `proxy_redirect`.

use serde_json::{Map, Value, json};

use super::{Request, Route, prepend_filters};
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::nginx::condition::Paths;
use crate::nginx::locations::split;
use crate::nginx::pattern::escape;
use crate::nginx::syntax::Directive;
use crate::nginx::template::{Part, Template};
use crate::nginx::upstream::Upstream;
use crate::value::{size, without_defaults};

impl<'a> Request<'_, 'a> {
    pub(super) fn forward(&mut self, pass: &'a Directive) -> Result<Route, String> {
        let scope = self.state.scope.clone();
        let changes = ["proxy_method", "proxy_pass_request_headers"];
        let change = changes
            .iter()
            .filter_map(|it| scope.get(it))
            .find(|it| it.arg(0) != "on");
        if let Some(other) = change {
            self.at = other;
            return Err("this cannot be combined with forwarding".to_owned());
        }
        let (upstream, target) = self.upstream(pass)?;
        let (path, query) = target.split_before('?');
        if query.parts().is_empty() {
            // A config that strips the query, or fixes the whole URL, keeps clients from choosing it.
            let is_deliberate = self.state.query.parts().is_empty() || path.as_text().is_some();
            let impact = if is_deliberate && !self.state.is_error_page {
                Security
            } else {
                Behavior
            };
            self.report(impact, "the query is forwarded, which nginx drops here");
        } else if !query.is_own_query() {
            return Err("Skein cannot change the query of a request".to_owned());
        }
        let body = self.body_limit()?;
        let buffering = (!upstream.is_grpc()).then(|| self.buffering(body));
        let rewrite = path.to_path_change()?;
        let is_rebuilt = path.parts() != [Part::Path] || self.state.is_internal;
        if is_rebuilt && !self.state.is_error_page {
            self.report(Behavior, "the rewritten path keeps the client's escapes and repeated slashes, and gains no second slash");
        }
        let fields = json!({
            "to": upstream.cluster(&scope, self.cx)?,
            "rewrite": rewrite,
            // nginx limits only the time between two reads.
            "timeout": "0s",
            "idle_timeout": scope.duration(&upstream.setting("read_timeout")).as_deref().unwrap_or("1m"),
            "max_request_body": size(body),
            "buffering": buffering,
        });
        let mut route = Route::new(fields, path);
        self.request_headers(&upstream, &mut route)?;
        if !upstream.is_grpc() {
            route["rewrite"]["response"] = self.response_rewrite(pass);
        }
        route["rewrite"] = without_defaults(route["rewrite"].take());
        if let Some(block) = upstream.block(&scope) {
            route["retry"] = self.retry(block);
            route["hash"] = json!(
                block
                    .get("hash")
                    .and_then(|it| self.hash(it))
                    .map(|it| [it])
            );
        }
        Ok(route)
    }

    /// With `try_files`, only the requests that name a file take `route`.
    pub(super) fn try_files_before(&mut self, route: Route) -> Result<Route, String> {
        let Some(directive) = self
            .state
            .scope
            .0
            .last()
            .copied()
            .and_then(|it| it.get("try_files"))
        else {
            return Ok(route);
        };
        let name = directive.args.last().filter(|it| it.starts_with('@'));
        let next = name.map(|it| self.go_to(&it.as_str().into())).transpose()?;
        self.at = directive;
        let is_alike = |next: &Route| {
            next["to"] == route["to"]
                && next["rewrite"]["path_regex"] == route["rewrite"]["path_regex"]
                && next["rewrite"]["path"] == route["rewrite"]["path"]
        };
        let mut next = next.filter(is_alike).ok_or(
            "beside `proxy_pass`, this must end in a named location with the same upstream",
        )?;
        self.report(
            Behavior,
            "no file is looked up, so the named location forwards every request",
        );
        prepend_filters(
            &mut next,
            route["filters"].as_array().cloned().unwrap_or_default(),
        );
        Ok(next)
    }

    /// Also returns the path and query that the upstream receives.
    pub(super) fn upstream(
        &mut self,
        pass: &'a Directive,
    ) -> Result<(Upstream<'a>, Template), String> {
        self.at = pass;
        let url = self.value(pass.arg(0))?;
        let schemes: &[&str] = if pass.name == "grpc_pass" {
            &["grpc://", "grpcs://", ""]
        } else {
            &["http://", "https://"]
        };
        let found = schemes
            .iter()
            .find_map(|it| Some((it.ends_with("s://"), url.strip_prefix(it)?)));
        let (is_tls, rest) = found.ok_or("the URL does not start with http:// or https://")?;
        let (authority, uri) = match rest
            .start()
            .strip_prefix("unix:")
            .and_then(|it| it.split(':').next())
        {
            Some(socket) => (
                format!("unix:{socket}").as_str().into(),
                rest.strip_prefix(&format!("unix:{socket}:"))
                    .unwrap_or_default(),
            ),
            None => rest.split_before('/'),
        };
        let authority = authority.as_text().filter(|it| !it.is_empty());
        let starts_path = match uri.parts() {
            [Part::Group(regex, _), ..] => {
                regex.text.contains("(/") || (regex.captures_rest && !regex.start.ends_with('/'))
            }
            _ => true,
        };
        let authority = authority
            .filter(|_| starts_path)
            .ok_or("the upstream's address depends on the request")?;
        let upstream = Upstream {
            pass,
            authority: authority.to_owned(),
            is_tls,
        };
        self.state
            .variables
            .insert("proxy_host".to_owned(), upstream.host().into());
        let path = match uri.parts() {
            [_, ..] if pass.arg(0).contains('$') => return Ok((upstream, uri)),
            [_, ..] if !self.state.is_rewritten && !self.state.keeps_prefix => {
                uri.then(&self.after_prefix(self.location(), &self.state.uri.clone())?)
            }
            _ => self.state.uri.clone(),
        };
        Ok((upstream, path.then(&self.state.query)))
    }

    /// What follows the location's prefix in `path`.
    pub(super) fn after_prefix(
        &mut self,
        location: Option<&Directive>,
        path: &Template,
    ) -> Result<Template, String> {
        let Some(("" | "^~" | "=", prefix)) = location.map(split) else {
            return Err("only a location with a prefix can replace it".to_owned());
        };
        if let Some(rest) = path.strip_prefix(prefix) {
            return Ok(rest);
        }
        let original = path
            .as_prefix_change()
            .and_then(|(from, to)| Some(format!("{from}{}", prefix.strip_prefix(to)?)));
        let original =
            original.ok_or("the prefix of a path cannot be replaced after this rewrite")?;
        Ok(match &self.search.region.paths {
            Paths::Exact(path) => path.get(original.len()..).unwrap_or_default().into(),
            _ => Part::Group(
                self.cx
                    .regex(&format!("^{}(.*)", escape(&original)), false)?,
                1,
            )
            .into(),
        })
    }

    fn response_rewrite(&mut self, pass: &Directive) -> Value {
        let (urls, mut paths, mut hosts) = (self.redirects(pass), Map::new(), Vec::new());
        let scope = &self.state.scope;
        for rule in [
            scope.all("proxy_cookie_path"),
            scope.all("proxy_cookie_domain"),
        ]
        .concat()
        {
            let (from, to) = (rule.arg(0), rule.arg(1));
            let is_own = ["$host", "$http_host", "$server_name"].contains(&to)
                || self.site.domains.iter().any(|it| it == to);
            match (from.contains(['~', '$']), rule.name.ends_with("path")) {
                _ if from == "off" || from == to => {}
                (false, true) if !to.contains([';', '$']) => drop(paths.insert(from.to_owned(), json!(to))),
                (false, false) if is_own => {
                    self.cx.report(rule, Behavior, "the cookie loses its Domain, so subdomains do not receive it");
                    hosts.push(from.trim_start_matches('.'));
                }
                _ => self.cx.report(rule, Security, "only a plain path, or a domain that becomes the server's, is converted; cookies are unchanged"),
            }
        }
        let mut response = without_defaults(json!({"paths": paths, "hosts": hosts}));
        if !urls.is_empty() || response != json!({}) {
            response["urls"] = urls.into();
        }
        response
    }

    fn redirects(&mut self, pass: &Directive) -> Map<String, Value> {
        let (rules, url, mut urls) = (
            self.state.scope.all("proxy_redirect"),
            pass.arg(0),
            Map::new(),
        );
        let default = match url.matches('/').count() {
            _ if url.contains('$') || url.contains("//unix:") => None,
            2 => Some((format!("{url}/"), "/".to_owned())),
            _ => self
                .location()
                .map(|it| (url.to_owned(), split(it).1.to_owned())),
        };
        let mut pairs = Vec::from_iter(default.clone().filter(|_| rules.is_empty()));
        for rule in rules {
            match rule.arg(0) {
                "off" => return urls,
                "default" => pairs.extend(default.clone()),
                _ => match self.redirect_rule(rule) {
                    Some(pair) => pairs.push(pair),
                    None => self.cx.report(
                        rule,
                        Routing,
                        "only fixed prefixes are converted, so these redirects are unchanged",
                    ),
                },
            }
        }
        // In nginx the first match wins, and in Skein the longest.
        for (from, to) in pairs {
            if !urls.keys().any(|it| from.starts_with(it)) {
                urls.insert(from, json!(to));
            }
        }
        urls
    }

    fn redirect_rule(&mut self, rule: &Directive) -> Option<(String, String)> {
        let from = self
            .text(rule.arg(0))
            .ok()
            .filter(|it| !it.starts_with('~'))?;
        let to = self
            .value(
                &rule
                    .arg(1)
                    .replace("$host:$server_port", "$host")
                    .replace("$http_host", "$host"),
            )
            .ok()?;
        let own = Template::from(&*format!("{}://", self.site.socket.scheme()))
            .then(&Template::variable("host"));
        match to.split_end() {
            (origin, "") if origin == own => Some((from + "/", "/".to_owned())),
            (origin, path) if origin == own && path.starts_with('/') => {
                Some((from, path.to_owned()))
            }
            _ => Some((from, to.as_text()?.to_owned())),
        }
    }

    /// nginx tries each server once.
    fn retry(&self, upstream: &Directive) -> Value {
        let scope = &self.state.scope;
        let tries = scope
            .text("proxy_next_upstream_tries")
            .and_then(|it| it.parse::<usize>().ok());
        let servers = upstream.all("server").take(11).count();
        let times = tries
            .filter(|it| *it > 0)
            .unwrap_or(servers)
            .min(servers)
            .saturating_sub(1);
        let cases = scope.get("proxy_next_upstream");
        let has = |case| cases.is_some_and(|it| it.has(case));
        let statuses = cases
            .iter()
            .flat_map(|it| &it.args)
            .filter_map(|it| it.strip_prefix("http_")?.parse::<u16>().ok());
        let statuses = Vec::from_iter(statuses);
        match servers {
            0 | 1 => Value::Null,
            _ if has("off") || times == 0 => json!({"times": 0}),
            _ => without_defaults(json!({
                "when": ["connect-failure", "reset", (!statuses.is_empty()).then_some("retriable-status-codes")],
                "times": times, "status_codes": statuses, "non_idempotent": has("non_idempotent"),
            })),
        }
    }

    fn hash(&mut self, hash: &Directive) -> Option<Value> {
        let name = hash.arg(0).strip_prefix('$').filter(|it| !it.contains('$'));
        Some(match name.and_then(|it| it.split_once('_')) {
            Some(("remote", "addr") | ("binary", "remote_addr")) => json!({"source_ip": true}),
            Some(("http", name)) => json!({"header": name.replace('_', "-")}),
            Some(("cookie", name)) => json!({"cookie": {"name": name}}),
            Some(("arg", name)) => json!({"query_parameter": name}),
            _ => {
                self.cx.report(
                    hash,
                    Routing,
                    "Skein cannot hash this key, so endpoints are picked at random",
                );
                return None;
            }
        })
    }
}
