//! The entries of `filters`, which listeners, virtual hosts and routes have.
//!
//! To add a filter, implement `FilterSettings` for its spec in a submodule, and add it to the
//! `filters!` list below.

pub mod api_key;
pub mod authorize;
pub mod basic_auth;
pub mod compress;
pub mod cors;
pub mod credentials;
pub mod ext_authz;
pub mod fault;
pub mod grpc_web;
pub mod jwt;
pub mod oidc;
pub mod rate_limit;
pub mod wasm;

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::ResourceId;
use crate::validation::Validator;
use crate::value::http::is_lookalike_of;
use crate::value::name::{Name, ResourceName};

/// The types of filter that ask a client for credentials.
pub(crate) const LOGIN_TYPES: [&str; 5] = ["api_key", "basic_auth", "ext_authz", "jwt", "oidc"];

/// The maximum length of one `filters` list.
const FILTERS_MAX: usize = 32;

filters! {
    /// Requires an API key.
    api_key: ApiKey(api_key::ApiKeySpec, api_key::ApiKey),
    /// Allows or denies requests by rules.
    authorize: Authorize(authorize::AuthorizeSpec, authorize::Authorize),
    /// Requires a user name and password.
    basic_auth: BasicAuth(basic_auth::BasicAuthSpec, basic_auth::BasicAuth),
    /// Compresses responses.
    compress: Compress(compress::CompressSpec, compress::Compress),
    /// Responds to CORS preflight requests, and adds CORS headers to responses.
    cors: Cors(cors::CorsSpec, cors::Cors),
    /// Asks an external service to authorize each request.
    ext_authz: ExtAuthz(ext_authz::ExtAuthzSpec, ext_authz::ExtAuthz),
    /// Delays or aborts requests, to test resilience.
    fault: Fault(fault::FaultSpec, fault::Fault),
    /// Translates gRPC-Web calls from browsers to gRPC, before all other filters.
    grpc_web: GrpcWeb(grpc_web::GrpcWebSpec, grpc_web::GrpcWeb),
    /// Requires a valid JSON Web Token.
    jwt: Jwt(jwt::JwtSpec, jwt::Jwt),
    /// Signs browsers in at an OpenID Connect provider.
    oidc: Oidc(oidc::OidcSpec, oidc::Oidc),
    /// Limits the rate of requests.
    rate_limit: RateLimit(rate_limit::RateLimitSpec, rate_limit::RateLimit),
    /// Runs a proxy-wasm plugin.
    wasm: Wasm(wasm::WasmSpec, wasm::Wasm),
}

/// The behavior of one type of filter, implemented by its spec.
pub(crate) trait FilterSettings {
    /// Equal values let a running filter keep its state when its resource changes. `Display` is a
    /// one-line summary for `skein explain`, and must not reveal credentials.
    type Compiled: PartialEq + fmt::Display;

    /// Checks the settings on their own.
    fn validate(&self, at: Validator<'_>);

    /// The resources that the settings refer to. `path` is their field, such as `filters[0].jwt`.
    fn references(&self, _namespace: &Arc<str>, _path: &str) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    /// Returns `None` if a reference is unresolved, which linking reports.
    fn compile(&self, context: &CompileContext<'_>) -> Option<Self::Compiled>;
}

/// Defines [`FilterSpec`] and [`FilterKind`] from the list of filter types.
macro_rules! filters {
    ($(
        $(#[$doc:meta])*
        $field:ident: $variant:ident($spec:ty, $compiled:ty) $(since $version:tt)?,
    )*) => {
        /// One filter. It must have exactly one of the fields other than `name`.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct FilterSpec {
            /// The name in `skip_filters`, access logs and metrics. It must be unique in its list.
            ///
            /// Default: the filter's type, such as `jwt`; `jwt-2` for the second of that type.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub name: Option<Name>,
            $(
                $(#[$doc])*
                ///
                /// Default: none.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                $(#[schemars(extend("x-since" = $version))])?
                pub $field: Option<Box<$spec>>,
            )*
        }

        /// The type of a filter, with its compiled settings.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum FilterKind {
            $($(#[$doc])* $variant(Arc<$compiled>),)*
        }

        impl FilterKind {
            /// The names of all types.
            pub const TYPES: &[&str] = &[$(stringify!($field)),*];

            /// The name of the type, as in the config.
            pub fn type_name(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => stringify!($field),)*
                }
            }
        }

        /// A one-line summary of the settings.
        impl fmt::Display for FilterKind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$variant(settings) => fmt::Display::fmt(settings, f),)*
                }
            }
        }

        impl FilterSpec {
            /// The types that are set. A valid filter has one.
            pub fn types(&self) -> impl Iterator<Item = &'static str> {
                [$(self.$field.as_ref().map(|_| stringify!($field))),*].into_iter().flatten()
            }

            fn validate_settings(&self, at: Validator<'_>) {
                $(if let Some(spec) = &self.$field {
                    spec.validate(at.field(stringify!($field)));
                })*
            }

            fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
                $(if let Some(spec) = &self.$field {
                    return spec.references(namespace, &format!("{path}.{}", stringify!($field)));
                })*
                Vec::new()
            }

            fn compile_settings(&self, context: &CompileContext<'_>) -> Option<FilterKind> {
                $(if let Some(spec) = &self.$field {
                    return Some(FilterKind::$variant(Arc::new(spec.compile(context)?)));
                })*
                None
            }
        }
    };
}
use filters;

/// Whether a client may always send this header: an upstream verifies credentials itself, and
/// another filter may need them.
pub fn is_credential_header(name: &str) -> bool {
    matches!(name, "authorization" | "cookie")
}

impl FilterKind {
    /// Whether both run the same plugin with the same settings, and differ at most in its module.
    pub fn is_version_of(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Wasm(own), Self::Wasm(other)) if own.is_version_of(other))
    }

    /// Whether this is `grpc_web`, whose position in its list does not matter.
    pub fn is_grpc_web(&self) -> bool {
        matches!(self, Self::GrpcWeb(_))
    }

    /// Whether requests continue without the filter if it cannot start.
    pub fn fails_open(&self) -> bool {
        matches!(self, Self::Wasm(wasm) if wasm.settings.fail_open)
    }

    /// The clusters that the settings name as targets of the filter's own requests.
    pub fn clusters(&self) -> Vec<&ResourceName> {
        match self {
            Self::ExtAuthz(settings) => settings.clusters().collect(),
            Self::Wasm(settings) => settings.clusters().collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the filter passes a verified identity to the upstream in any header.
    pub fn vouches_for_any(&self) -> bool {
        matches!(self, Self::ExtAuthz(_)) || !self.trusted_headers().is_empty()
    }

    /// Whether it does so in the header `name`, or in one that `name` imitates with `_`. The proxy
    /// removes such a header from the client's request, even on a route that skips the filter.
    pub fn vouches_for(&self, name: &str) -> bool {
        if let Self::ExtAuthz(settings) = self {
            return !is_credential_header(name)
                && settings.upstream_headers.matches_lookalike(name);
        }
        self.trusted_headers()
            .iter()
            .any(|own| is_lookalike_of(own.as_str(), name))
    }

    /// The names and prefixes of those headers, apart from credentials.
    pub(crate) fn identity_headers(&self) -> Vec<&str> {
        let mut names = match self {
            Self::ExtAuthz(settings) => Vec::from_iter(settings.upstream_headers.iter()),
            _ => Vec::from_iter(self.trusted_headers().iter().map(http::HeaderName::as_str)),
        };
        names.retain(|name| !is_credential_header(name));
        names
    }

    fn trusted_headers(&self) -> &[http::HeaderName] {
        match self {
            Self::ApiKey(settings) => settings.trusted_headers(),
            Self::BasicAuth(settings) => settings.trusted_headers(),
            Self::Jwt(settings) => settings.trusted_headers(),
            Self::Oidc(settings) => &settings.trusted_headers,
            _ => &[],
        }
    }
}

impl FilterSpec {
    /// Checks a `filters` list.
    pub(crate) fn validate_all(specs: &[Self], at: Validator<'_>) {
        at.max_entries(specs.len(), FILTERS_MAX, "remove some filters");
        if specs.len() > FILTERS_MAX {
            return;
        }
        for (index, spec) in specs.iter().enumerate() {
            let at = at.item(index);
            match spec.types().count() {
                0 => at.reject(format_args!(
                    "the filter has no type; set one of {}, with `{{}}` for its defaults",
                    FilterKind::TYPES.join(", ")
                )),
                1 => spec.validate_settings(at),
                _ => at.reject("an entry has one filter; start each with `-`, in the order to run"),
            }
            // Otherwise `skip_filters` with that type would also skip this filter.
            let name = spec.name.as_ref().map_or("", Name::as_str);
            // Version 0.2 accepted these names.
            let is_reserved =
                FilterKind::TYPES.contains(&name) && !matches!(name, "grpc_web" | "oidc");
            at.field("name").reject_if(
                is_reserved && spec.types().all(|own| own != name),
                format_args!("`{name}` is another type of filter; choose a different name"),
            );
        }
        let first_verifier = specs
            .iter()
            .position(|spec| spec.jwt.is_some() || spec.oidc.is_some());
        for (index, spec) in specs[..first_verifier.unwrap_or(0)].iter().enumerate() {
            at.item(index).reject_if(
                spec.authorize.as_ref().is_some_and(|it| it.uses_claims())
                    || spec.rate_limit.as_ref().is_some_and(|it| it.uses_claims()),
                "this uses claims before any token is verified; move the filter after `jwt` or `oidc`",
            );
        }
        let authenticates = |spec: &Self| {
            spec.types()
                .any(|it| matches!(it, "api_key" | "basic_auth" | "jwt" | "oidc"))
        };
        let first_login = specs.iter().position(authenticates).unwrap_or(0);
        for (index, spec) in specs[..first_login].iter().enumerate() {
            at.item(index).reject_if(
                spec.rate_limit.as_ref().is_some_and(|it| it.uses_user()),
                "this needs the user; move it after the filter that authenticates the request",
            );
        }
        if specs.iter().all(|spec| spec.types().count() == 1) {
            at.unique(Self::names(specs));
        }
    }

    /// The references of the list at the field `path`.
    pub fn references_of_all<'a>(
        specs: &'a [Self],
        namespace: &Arc<str>,
        path: impl fmt::Display,
    ) -> Vec<Dependency<'a>> {
        let references = |(index, spec): (usize, &'a Self)| {
            spec.references(namespace, &format!("{path}[{index}]"))
        };
        specs.iter().enumerate().flat_map(references).collect()
    }

    /// Compiles the list of the resource in `context`, or of its route `route`.
    pub(crate) fn compile_all(
        specs: &[Self],
        route: Option<&RouteKey>,
        context: &CompileContext<'_>,
    ) -> Option<FilterList> {
        let mut compiled = Vec::with_capacity(specs.len());
        for (spec, name) in specs.iter().zip(Self::names(specs)) {
            let id = FilterId {
                resource: context.resource.id(),
                route: route.cloned(),
                name: name.into(),
            };
            compiled.push(Arc::new(FilterConfig {
                id: Arc::new(id),
                kind: spec.compile_settings(context)?,
            }));
        }
        Some(compiled.into())
    }

    /// The name of each filter in a list, with the defaults filled in.
    pub fn names(specs: &[Self]) -> impl Iterator<Item = String> {
        specs.iter().enumerate().map(|(index, spec)| {
            if let Some(name) = &spec.name {
                return name.to_string();
            }
            let own = spec.types().next().unwrap_or_default();
            let is_alike = |other: &&Self| other.name.is_none() && other.types().eq([own]);
            match specs[..index].iter().filter(is_alike).count() {
                0 => own.to_owned(),
                earlier => format!("{own}-{}", earlier + 1),
            }
        })
    }
}

/// A compiled `filters` list.
pub type FilterList = Arc<[Arc<FilterConfig>]>;

/// A compiled filter.
#[derive(Debug)]
pub struct FilterConfig {
    /// Where the filter is defined.
    pub id: Arc<FilterId>,
    /// Its type and settings.
    pub kind: FilterKind,
}

/// Identifies a filter on every node and across config changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FilterId {
    /// The listener or virtual host.
    pub resource: ResourceId,
    /// The route, if the filter belongs to one.
    pub route: Option<RouteKey>,
    /// The name, which is unique in its list.
    pub name: Arc<str>,
}

impl fmt::Display for FilterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.name, self.resource)?;
        match &self.route {
            Some(route) => write!(f, " routes[{route}]"),
            None => Ok(()),
        }
    }
}

/// Identifies a route in its virtual host. Only a name survives the insertion of another route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteKey {
    /// The position of a route without a name.
    Index(usize),
    /// The route's name.
    Name(Name),
}

impl fmt::Display for RouteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Index(index) => index.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// The filters that a route has of its own and from its virtual host.
#[derive(Debug, Clone, Default)]
pub struct RouteFilters {
    /// The virtual host's, including those that the route skips.
    pub host: FilterList,
    /// The route's own.
    pub own: FilterList,
    /// The names of the inherited filters that the route skips.
    pub skip: Box<[Name]>,
    /// The headers that its upstreams trust, because the filters of the host's routes set them.
    pub upstream_identity: Option<Arc<ext_authz::HeaderPatterns>>,
}

impl RouteFilters {
    /// Whether there are no filters, apart from any that the listener has.
    pub fn is_empty(&self) -> bool {
        self.host.is_empty() && self.own.is_empty()
    }

    /// Whether the route skips this filter of its listener or virtual host.
    pub fn skips(&self, filter: &FilterConfig) -> bool {
        let mut names = self.skip.iter().map(Name::as_str);
        names.any(|name| name == &*filter.id.name || name == filter.kind.type_name())
    }

    /// The filters that run for the route on a listener with the filters `listener`, in order.
    ///
    /// `grpc_web` runs first and once, so that no call evades a rule about gRPC by using gRPC-Web.
    pub fn chain<'a>(
        &'a self,
        listener: &'a [Arc<FilterConfig>],
    ) -> impl Iterator<Item = &'a Arc<FilterConfig>> {
        let inherited = listener.iter().chain(&*self.host);
        let listed = inherited.filter(|it| !self.skips(it)).chain(&*self.own);
        let others = listed.filter(|it| !it.kind.is_grpc_web());
        self.grpc_web(listener).into_iter().chain(others)
    }

    /// The filter that translates the route's gRPC-Web calls, if it has one.
    pub fn grpc_web<'a>(
        &'a self,
        listener: &'a [Arc<FilterConfig>],
    ) -> Option<&'a Arc<FilterConfig>> {
        let mut inherited = listener.iter().chain(&*self.host);
        let inherited = inherited.find(|it| it.kind.is_grpc_web() && !self.skips(it));
        inherited.or_else(|| self.own.iter().find(|it| it.kind.is_grpc_web()))
    }
}
