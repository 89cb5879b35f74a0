//! Rate and connection limits, access rules, authentication and compression.

use serde_json::{Map, Value, json};

use super::Request;
use crate::finding::Impact::{Behavior, Security};
use crate::nginx::access;
use crate::nginx::condition::Test;
use crate::nginx::syntax::{ACCESS, Directive, parse_size};
use crate::nginx::template::{AUTH_HEADER, Part, Template};
use crate::value::{size, without_defaults};

/// Carries `$remote_user`.
const USER_HEADER: &str = "x-remote-user";

/// The rate and connection limits, which count a request before any access rule refuses it.
pub(super) fn limits(filters: &[Value]) -> Vec<Value> {
    let limits = filters.iter().filter(|it| it.get("rate_limit").is_some());
    limits.cloned().collect()
}

impl<'a> Request<'_, 'a> {
    /// The filters that may reject the request, in nginx's order.
    pub(super) fn guards(&mut self) -> Result<Vec<Value>, String> {
        let (scope, mut filters) = (self.state.scope.clone(), Vec::new());
        for limit in [scope.all("limit_req"), scope.all("limit_conn")].concat() {
            filters.extend(self.limit(limit)?);
        }
        let (mut basic, external) = (
            scope.unless_off("auth_basic"),
            scope.unless_off("auth_request"),
        );
        // A variable can turn the login off, which leaves `satisfy any` only the addresses.
        if let Some(auth) = basic {
            self.at = auth;
            basic = (self.text(auth.arg(0))? != "off").then_some(auth);
        }
        self.at = scope.get(ACCESS).unwrap_or(self.at);
        if scope.text("satisfy") != Some("any") || basic.or(external).is_none() {
            filters.extend(access::filter(&scope)?);
        } else if self.is_allowed()? {
            return Ok(filters);
        } else if let Some(both) = basic.and(external) {
            self.at = both;
            return Err("`satisfy any` cannot choose between this and `auth_basic`".to_owned());
        }
        filters.extend(basic.map(|it| self.basic_auth(it)).transpose()?);
        filters.extend(external.map(|it| self.auth_request(it)).transpose()?);
        Ok(filters)
    }

    fn is_allowed(&mut self) -> Result<bool, String> {
        let rules = self.state.scope.all(ACCESS);
        for run in rules.chunk_by(|one, next| one.name == next.name) {
            if run.iter().any(|it| it.arg(0) == "all")
                || self.test(&Test::Client(access::clients(
                    run.iter().map(|it| it.arg(0)),
                )?))?
            {
                return Ok(run[0].name == "allow");
            }
        }
        Ok(false)
    }

    /// `None` if the key is empty, which exempts a request.
    fn limit(&mut self, limit: &'a Directive) -> Result<Option<Value>, String> {
        self.at = limit;
        let (scope, setting) = (self.state.scope.clone(), |suffix| {
            format!("{}_{suffix}", limit.name)
        });
        let name = limit.parameter("zone").unwrap_or_else(|| limit.arg(0));
        let zone = scope
            .all(&setting("zone"))
            .into_iter()
            .find(|it| it.parameter("zone").and_then(|it| it.split(':').next()) == Some(name));
        let zone = zone.ok_or_else(|| format!("the zone {name} is not in the input"))?;
        let key = self.value(zone.arg(0))?;
        if key.parts().is_empty()
            || (key.as_variable().is_some_and(|it| it.starts_with("http_"))
                && self.is_equal(&key, "")?)
        {
            return Ok(None);
        }
        let by = self.limit_key(&key)?;
        let number = |text: &str| {
            text.parse::<u32>()
                .map(u64::from)
                .map_err(|_| format!("{text:?} is not a number"))
        };
        let (amount, mut spec) = match zone.parameter("rate").and_then(|it| it.split_once("r/")) {
            Some((rate, unit)) => {
                let burst = number(limit.parameter("burst").unwrap_or("0"))?;
                if burst > 0 && !limit.has("nodelay") {
                    self.report(Behavior, "a burst passes at once, as with `nodelay`");
                }
                (
                    burst,
                    json!({"requests": number(rate)?, "per": format!("1{unit}"), "burst": burst + 1}),
                )
            }
            None => (
                number(limit.arg(1))?,
                json!({"concurrent": number(limit.arg(1))?}),
            ),
        };
        (spec["by"], spec["dry_run"]) = (json!(by), json!(scope.is_on(&setting("dry_run"))));
        if scope.text(&setting("status")) != Some("429") {
            self.report(Behavior, "a request over the limit gets a 429");
        }
        let user = (&self.server().at, amount);
        if *self.cx.zones.entry(name).or_insert(user) != user {
            self.report(
                if spec["dry_run"] == true {
                    Behavior
                } else {
                    Security
                },
                "the zone is counted separately for each server and each burst",
            );
        }
        Ok(Some(
            json!({"name": format!("{name}-{amount}"), "rate_limit": without_defaults(spec)}),
        ))
    }

    fn limit_key(&mut self, key: &Template) -> Result<Vec<Value>, String> {
        let mut by = Vec::new();
        for part in key.parts().iter().filter(|it| !matches!(it, Part::Text(_))) {
            by.push(match &*part.describe() {
                "$binary_remote_addr" | "$remote_addr" => json!("client_ip"),
                other => json!({"header": other.strip_prefix("$http_").ok_or_else(|| format!("Skein cannot limit by {other}"))?.replace('_', "-")}),
            });
        }
        // The test for an empty key already refuses a request that repeats the only header.
        if key.as_variable().is_none() && by.iter().any(Value::is_object) {
            self.report(Security, "a client that repeats the key's header is counted separately, whereas nginx can count the first value alone");
        }
        Ok(by)
    }

    fn basic_auth(&mut self, auth: &'a Directive) -> Result<Value, String> {
        self.at = auth;
        let realm = self.text(auth.arg(0))?;

        self.at = self
            .state
            .scope
            .get("auth_basic_user_file")
            .ok_or("there is no `auth_basic_user_file`")?;
        let path = self.text(self.at.arg(0))?;
        let (_, text) = self
            .cx
            .loader
            .find(&path, false)?
            .pop()
            .ok_or_else(|| format!("{path} was not found; run the import where it is"))?;
        self.cx.spend(text.len())?;
        let mut users = Map::new();
        for line in text
            .lines()
            .map(str::trim)
            .filter(|it| !it.is_empty() && !it.starts_with('#'))
        {
            let mut fields = line.split(':');
            let entry = fields
                .next()
                .zip(fields.next())
                .filter(|it| it.1.starts_with('$') || it.1.starts_with("{SHA}"));
            let (name, hash) = entry.ok_or_else(|| {
                format!("{path} has a line without a supported hash; use `htpasswd -B`")
            })?;
            users.entry(name).or_insert_with(|| json!(hash));
        }
        let names_user = self
            .state
            .scope
            .all("proxy_set_header")
            .iter()
            .any(|it| it.arg(1).contains("$remote_user"));
        if names_user {
            self.cx.report(
                auth,
                Behavior,
                "the upstream also gets $remote_user in x-remote-user",
            );
            self.state.variables.insert(
                "remote_user".to_owned(),
                Template::variable(&format!("{AUTH_HEADER}{USER_HEADER}")),
            );
        }
        Ok(
            json!({"basic_auth": {"realm": realm, "users": users, "forward": true, "user_header": names_user.then_some(USER_HEADER)}}),
        )
    }

    pub(super) fn compression(&self) -> Option<Value> {
        let scope = &self.state.scope;
        let (mut encodings, mut types) = (Vec::new(), vec!["text/html"]);
        for (module, encoding) in [("brotli", "br"), ("gzip", "gzip")]
            .into_iter()
            .filter(|it| scope.is_on(it.0))
        {
            encodings.push(encoding);
            let listed = scope
                .all(&format!("{module}_types"))
                .into_iter()
                .flat_map(|it| &it.args);
            types.extend(
                listed
                    .map(|it| if it == "*" { "*/*" } else { it.as_str() })
                    .filter(|it| it.contains('/') && !it.contains(',')),
            );
        }
        // Skein serves scripts with this type.
        types.extend(
            types
                .contains(&"application/javascript")
                .then_some("text/javascript"),
        );
        types.sort_unstable();
        types.dedup();
        let level = scope
            .text("gzip_comp_level")
            .and_then(|it| it.parse::<u8>().ok())
            .filter(|_| scope.is_on("gzip"));
        (!encodings.is_empty()).then(|| {
            json!({"compress": {
                "encodings": encodings, "content_types": types,
                "min_size": size(scope.text("gzip_min_length").and_then(parse_size).unwrap_or(20)),
                "levels": level.map(|it| json!({"gzip": it})),
            }})
        })
    }
}
