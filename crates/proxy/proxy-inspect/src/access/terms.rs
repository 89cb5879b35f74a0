//! What each type of filter demands and accepts.
//!
//! Specs are destructured without `..`, so a new filter or field does not compile until it is
//! considered here.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::HeaderName;
use proxy_config::filter::FilterSpec;
use proxy_config::filter::api_key::ApiKeySpec;
use proxy_config::filter::authorize::{AuthorizeSpec, Rule, RuleSpec};
use proxy_config::filter::basic_auth::BasicAuthSpec;
use proxy_config::filter::cors::{CorsSpec, UNRELATED_ORIGINS};
use proxy_config::filter::ext_authz::ExtAuthzSpec;
use proxy_config::filter::jwt::{JwksSpec, JwtProviderSpec, JwtSpec};
use proxy_config::filter::oidc::OidcSpec;
use proxy_config::filter::wasm::WasmSpec;

/// What a filter demands and accepts. It omits keys, so that a rotation changes nothing.
#[derive(Default, PartialEq)]
pub(super) struct Terms {
    /// What a request needs to pass, such as `a login`.
    pub(super) needs: Option<String>,
    pub(super) is_plugin: bool,
    pub(super) is_optional: bool,
    /// The checks that it omits, each as the text of a row.
    pub(super) waivers: Vec<String>,
    /// For each issuer of tokens, whether their audience is checked.
    pub(super) audience_checks: BTreeMap<String, bool>,
    /// The named callers that it accepts.
    pub(super) callers: BTreeSet<String>,
    /// The headers that upstreams trust, because a client cannot set them.
    pub(super) headers: Vec<HeaderName>,
    pub(super) allow: Option<Vec<Rule>>,
    pub(super) deny: Vec<Rule>,
}

pub(super) const FAILS_OPEN: &str = "lets requests pass when their check fails";

impl Terms {
    pub(super) fn of(spec: &FilterSpec) -> Option<Self> {
        let FilterSpec {
            name: _,
            api_key,
            authorize,
            basic_auth,
            compress: _,
            cors,
            ext_authz,
            fault: _,
            grpc_web: _,
            jwt,
            oidc,
            rate_limit: _,
            wasm,
        } = spec;
        api_key
            .as_deref()
            .map(Self::api_key)
            .or_else(|| authorize.as_deref().and_then(Self::authorize))
            .or_else(|| basic_auth.as_deref().map(Self::basic_auth))
            .or_else(|| cors.as_deref().map(Self::cors))
            .or_else(|| ext_authz.as_deref().map(Self::ext_authz))
            .or_else(|| jwt.as_deref().map(Self::jwt))
            .or_else(|| oidc.as_deref().map(Self::oidc))
            .or_else(|| wasm.as_deref().map(Self::wasm))
    }

    fn needing(what: &str) -> Self {
        Self {
            needs: Some(what.to_owned()),
            ..Self::default()
        }
    }

    fn waives(mut self, is_waived: bool, text: &str) -> Self {
        self.waivers.extend(is_waived.then(|| text.to_owned()));
        self
    }

    fn api_key(spec: &ApiKeySpec) -> Self {
        let ApiKeySpec {
            keys,
            from: _,
            name_header,
            optional,
            forward: _,
        } = spec;
        Self {
            is_optional: *optional,
            callers: keys.keys().map(|it| format!("the key of {it}")).collect(),
            headers: name_header.iter().cloned().collect(),
            ..Self::needing("an API key")
        }
    }

    fn basic_auth(spec: &BasicAuthSpec) -> Self {
        let BasicAuthSpec {
            users,
            realm: _,
            user_header,
            optional,
            forward: _,
        } = spec;
        Self {
            is_optional: *optional,
            callers: users.0.keys().map(|it| format!("the user {it}")).collect(),
            headers: user_header.iter().cloned().collect(),
            ..Self::needing("a password")
        }
    }

    fn authorize(spec: &AuthorizeSpec) -> Option<Self> {
        let AuthorizeSpec {
            allow,
            deny,
            dry_run,
        } = spec;
        let compile = |rules: &[RuleSpec]| Vec::from_iter(rules.iter().map(RuleSpec::compile));
        (!dry_run).then(|| Self {
            allow: allow.as_deref().map(compile),
            deny: compile(deny),
            ..Self::default()
        })
    }

    fn cors(spec: &CorsSpec) -> Self {
        let CorsSpec {
            origins,
            origin_regex,
            methods: _,
            headers: _,
            expose_headers: _,
            max_age: _,
            credentials,
            private_network: _,
        } = spec;
        let mut names = Vec::from_iter(origins.iter().map(ToString::to_string));
        // Any site can send `null`.
        let is_any = names.iter().any(|it| it == "*" || it == "null")
            || origin_regex
                .iter()
                .any(|it| UNRELATED_ORIGINS.iter().any(|site| it.matches(site)));
        names.extend(origin_regex.iter().map(ToString::to_string));
        let mode = if *credentials {
            " with credentials"
        } else {
            ""
        };
        let named = names.iter().filter(|_| !is_any);
        Self {
            callers: named.map(|it| format!("the origin {it}{mode}")).collect(),
            ..Self::default()
        }
        .waives(is_any, "scripts of every origin may now read it")
        .waives(
            is_any && *credentials,
            "every origin may now send credentials",
        )
    }

    fn ext_authz(spec: &ExtAuthzSpec) -> Self {
        let ExtAuthzSpec {
            cluster,
            url,
            protocol: _,
            timeout: _,
            fail_open,
            status_on_error: _,
            path_prefix,
            path,
            sign_in: _,
            request_headers: _,
            service_headers: _,
            upstream_headers,
            client_headers_on_denial: _,
            client_headers_on_success: _,
            context_extensions: _,
            body: _,
        } = spec;
        let target = path
            .as_ref()
            .or(path_prefix.as_ref())
            .map_or("", |it| it.as_str());
        let service = cluster.as_ref().map(|it| format!("Cluster/{it}{target}"));
        let service = service
            .or_else(|| url.as_ref().map(ToString::to_string))
            .unwrap_or_default();
        // A query may hold a key.
        let service = service.split('?').next().unwrap_or_default();
        Self {
            callers: [format!("what {service} allows")].into(),
            headers: upstream_headers.clone(),
            ..Self::needing("an external authorization")
        }
        .waives(*fail_open, FAILS_OPEN)
    }

    fn jwt(spec: &JwtSpec) -> Self {
        let JwtSpec {
            issuer,
            audiences,
            jwks,
            providers,
            from: _,
            optional,
            forward: _,
            clock_skew: _,
            require_expiration,
            claims_to_headers,
            payload_header,
        } = spec;
        let mut terms = Self {
            is_optional: *optional,
            headers: claims_to_headers
                .values()
                .chain(payload_header)
                .cloned()
                .collect(),
            ..Self::needing("a token")
        };
        if let Some(jwks) = jwks {
            terms = terms.with_provider(issuer.as_deref(), audiences, jwks);
        }
        for JwtProviderSpec {
            issuer,
            audiences,
            jwks,
        } in providers
        {
            terms = terms.with_provider(Some(issuer), audiences, jwks);
        }
        terms.waives(!require_expiration, "now accepts tokens that never expire")
    }

    fn with_provider(
        mut self,
        issuer: Option<&str>,
        audiences: &[String],
        jwks: &JwksSpec,
    ) -> Self {
        let JwksSpec {
            url,
            discover,
            inline: _,
            pem: _,
            hmac: _,
            trusted_ca: _,
            refresh: _,
            timeout: _,
        } = jwks;
        self.callers
            .extend(issuer.map(|it| format!("the issuer {it}")));
        self.callers
            .extend(audiences.iter().map(|it| format!("the audience {it}")));
        let is_plain = url.as_ref().is_some_and(|it| !it.is_https())
            || (*discover && issuer.is_some_and(|it| it.starts_with("http:")));
        self.audience_checks.insert(
            issuer.unwrap_or("any issuer").to_owned(),
            !audiences.is_empty(),
        );
        self.waives(issuer.is_none(), "now accepts tokens of any issuer")
            .waives(is_plain, "now fetches its keys without TLS")
    }

    fn oidc(spec: &OidcSpec) -> Self {
        let OidcSpec {
            issuer,
            client_id,
            client_secret: _,
            cookie_secret: _,
            trusted_ca: _,
            scopes: _,
            parameters: _,
            userinfo: _,
            claims_to_headers,
            forward_access_token: _,
            callback_path: _,
            logout_path: _,
            post_logout_url: _,
            session_lifetime: _,
            max_stale: _,
            keep_claims: _,
            discovery_url: _,
            endpoints: _,
            client_auth: _,
            provider_logout: _,
        } = spec;
        let lacks_tls = spec.provider_urls().any(|url| !url.is_https());
        Self {
            callers: [format!("the users of {client_id} at {issuer}")].into(),
            headers: claims_to_headers.values().cloned().collect(),
            ..Self::needing("a login")
        }
        .waives(lacks_tls, "now calls its provider without TLS")
    }

    fn wasm(spec: &WasmSpec) -> Self {
        let WasmSpec {
            plugin,
            config: _,
            vm_config: _,
            root_id: _,
            environment: _,
            clusters: _,
            cpu_limit: _,
            fuel: _,
            memory: _,
            max_buffered_body: _,
            pause_headers_only: _,
            fail_open,
        } = spec;
        let needs = format!("to pass Plugin/{plugin}, which may check access");
        Self {
            is_plugin: true,
            ..Self::needing(&needs)
        }
        .waives(*fail_open, FAILS_OPEN)
    }
}
