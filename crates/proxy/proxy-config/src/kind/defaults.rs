//! The `Defaults` kind: mesh-wide settings.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::{CompileContext, Outputs};
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, ResourceId};
use crate::kind::secret::{header_dependencies, secret_dependency, tsig_dependency};
use crate::policy::access_log::{AccessLog, AccessLogsSpec};
use crate::policy::buffering::{Buffering, BufferingSpec};
use crate::policy::default_authorization::DefaultAuthorizationSpec;
use crate::policy::edition::Edition;
use crate::policy::files::FileScope;
use crate::policy::forwarded::validate_trusted_proxies;
use crate::policy::grant::GrantSpec;
use crate::policy::retry::RetrySpec;
use crate::policy::retry::compiled::{PolicySource, RetryPolicy};
use crate::policy::tls::managed::AcmeSpec;
use crate::policy::tracing::{Tracing, TracingSpec};
use crate::validation::Validator;
use crate::value::name::{DEFAULT_NAMESPACE, Name};
use crate::value::network::{Network, NetworkSet};
use crate::value::path::EscapedSlashes;
use crate::value::units::{Size, Time};
use crate::value::url::HttpUrl;

/// Long enough for long polling.
const DEFAULT_ROUTE_TIMEOUT: Duration = Duration::from_secs(300);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Mesh-wide settings. There is at most one, named `default` in the namespace `default`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DefaultsSpec {
    /// Accepted for files that were written for Skein 0.6. Only `v0.5` is valid in a new write. It
    /// has no effect once the migration of the config has been committed.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edition: Option<Edition>,
    /// The `timeout` of routes that set none, including the response body. `0s` disables it.
    ///
    /// Default: `5m` for the response head only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route_timeout: Option<Time>,
    /// The `max_request_body` of routes that set none.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_request_body: Option<Size>,
    /// The body buffers of all virtual hosts, except those under `.skein`.
    ///
    /// Default: bodies stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffering: Option<Box<BufferingSpec>>,
    /// The memory that the body buffers of one node share, 1MiB to 1024GiB. At the limit, a request
    /// that must be buffered gets a 503. Response and retry buffers stop growing when half is in use.
    ///
    /// Default: `256MiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_buffer_memory: Option<Size>,
    /// The `retry` policy of routes that set none. `{ times: 0 }` disables retries.
    ///
    /// Default: 2 retries on `connect-failure` and `reset`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetrySpec>,
    /// The `connect_timeout` of clusters that set none.
    ///
    /// Default: `5s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<Time>,
    /// The trusted proxies of listeners that set neither `trusted_proxies` nor `trusted_hops`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<Network>>,
    /// The trusted hops of listeners that set neither `trusted_proxies` nor `trusted_hops`.
    ///
    /// Default: `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_hops: Option<u32>,
    /// The access logs: `json` for the standard line on stdout, or logs with their own format, file
    /// and conditions.
    ///
    /// Default: `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<AccessLogsSpec>,
    /// How `%2F` and `%5C` in paths are handled.
    ///
    /// Default: as `keep` on each VirtualHost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escaped_slashes: Option<EscapedSlashes>,
    /// Accepts raw UTF-8 in URLs, and a `%` that starts no escape in paths. Routes match them as if
    /// they were escaped (`%C3%A9`, `%25`), and they are forwarded as sent. If `false`, such
    /// requests get a 400.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lenient_urls: Option<bool>,
    /// The maximum size of a request head, 1KiB to 1MiB.
    ///
    /// Default: `60KiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_head_size: Option<Size>,
    /// The timeout for receiving a complete request head.
    ///
    /// Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head_timeout: Option<Time>,
    /// Closes a downstream connection that has had no request for this long.
    ///
    /// Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// Aborts a request or response body that has made no progress for this long.
    ///
    /// Default: `5m`, which spares a quiet stream or tunnel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_idle_timeout: Option<Time>,
    /// The timeout for receiving a complete request, including its body. `0s` disables it. It also
    /// ends client streams, such as those of gRPC, and is meant for listeners exposed to untrusted
    /// clients.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<Time>,
    /// How long requests in flight may continue after their listener is closed or tightens its
    /// client requirements, their cluster is removed, or no route matches them any more. Upgraded
    /// and TCP connections are also drained when no route leads to their cluster any more; a
    /// different subset or a weight of 0 does not drain them. Reverting the change within this time
    /// cancels the drain.
    ///
    /// Default: `30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Time>,
    /// Distributed tracing.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<Box<TracingSpec>>,
    /// The ACME CA of listeners with `tls: auto`.
    ///
    /// Default: Let's Encrypt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Box<AcmeSpec>>,
    /// What happens to calls to a Service that no Authorization covers.
    ///
    /// Default: `{ default: allow }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorization: Option<DefaultAuthorizationSpec>,
    /// Each node keeps a sample of the last 15 minutes' traffic in memory, to predict the impact of
    /// a change. `false` stops that and clears the sample.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_sample: Option<bool>,
    /// Whether a Listener with `bind: ":port"` serves both IPv4 and IPv6. With `false`, it binds only
    /// the node's `--proxy-ip`, which is `0.0.0.0` by default. An `apply` that omits this field
    /// keeps its value.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub bind_ipv6: Option<bool>,
    /// Whether a symbolic link below the `root` of `files`, an error page or a maintenance page may
    /// end anywhere within the namespace's `--files-root`. With `false`, it must end inside that
    /// `root`. An `apply` that omits this field keeps its value.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub links_leave_root: Option<bool>,
    /// The namespaces of teams, and what each may use outside its own. A writer who is limited to a
    /// namespace needs an entry here to connect to any address. A removed entry stays, without its
    /// grants.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<GrantSpec>,
}

impl ResourceKind for DefaultsSpec {
    const KIND: Kind = Kind::Defaults;
    type Compiled = CompiledDefaults;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            edition: _,
            route_timeout: _,
            max_request_body: _,
            buffering,
            max_buffer_memory,
            retry,
            connect_timeout,
            trusted_proxies,
            trusted_hops: _,
            access_log,
            escaped_slashes: _,
            lenient_urls: _,
            max_head_size,
            head_timeout,
            idle_timeout,
            stream_idle_timeout,
            request_timeout: _,
            drain_timeout: _,
            tracing,
            acme,
            authorization,
            traffic_sample: _,
            bind_ipv6: _,
            links_leave_root: _,
            namespaces,
        } = self;
        GrantSpec::validate_all(namespaces, at.field("namespaces"));
        at.field("name").reject_if(
            metadata.name != Name::default() || metadata.namespace != Name::default(),
            "there is only one Defaults; remove its name and namespace",
        );
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "Defaults are mesh-wide; remove `nodes`",
        );
        if let Some(retry) = retry {
            retry.validate(at.field("retry"));
        }
        if let Some(logs) = access_log {
            logs.validate(at.field("access_log"));
        }
        validate_trusted_proxies(trusted_proxies.as_deref(), at.field("trusted_proxies"));
        at.field("connect_timeout").nonzero_time(*connect_timeout);
        at.field("head_timeout").nonzero_time(*head_timeout);
        at.field("idle_timeout").nonzero_time(*idle_timeout);
        at.field("stream_idle_timeout")
            .nonzero_time(*stream_idle_timeout);
        BufferingSpec::validate(buffering.as_deref(), at.field("buffering"));
        at.field("max_buffer_memory")
            .in_range(*max_buffer_memory, Size(1 << 20)..=Size(1 << 40));
        at.field("max_head_size").head_size(*max_head_size);
        if let Some(tracing) = tracing {
            tracing.validate(at.field("tracing"));
        }
        if let Some(acme) = acme {
            acme.validate(at.field("acme"));
        }
        if let Some(authorization) = authorization {
            authorization.validate(at.field("authorization"));
        }
    }

    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        let secret = self.acme.as_ref().and_then(|acme| acme.secret("acme"));
        let headers = self.tracing.as_ref().map(|tracing| tracing.secrets());
        header_dependencies(headers.unwrap_or_default(), namespace)
            .chain(secret.map(|secret| secret_dependency(secret, namespace)))
            .chain(tsig_dependency(self.acme.as_deref(), "acme", namespace))
            .collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<CompiledDefaults> {
        let tracing = self.tracing.as_ref().and_then(|it| it.compile(context));
        Some(CompiledDefaults::new(self, tracing))
    }
}

/// The compiled form of the `Defaults` resource.
#[derive(Debug)]
pub(crate) struct CompiledDefaults {
    /// The settings that the proxy reads at run time.
    pub(crate) settings: Defaults,
    pub(crate) inherited: InheritedDefaults,
}

/// The settings that are compiled into other resources. Changing one recompiles every resource.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InheritedDefaults {
    pub(crate) route_timeout: Option<Duration>,
    pub(crate) is_route_timeout_set: bool,
    pub(crate) max_request_body: Option<u64>,
    pub(crate) buffering: Buffering,
    pub(crate) retry: Arc<RetryPolicy>,
    pub(crate) connect_timeout: Duration,
    pub(crate) acme_directory: Option<HttpUrl>,
    links_leave_root: bool,
}

impl ResourceId {
    /// The id of the mesh's only Defaults.
    pub fn defaults() -> Self {
        Self {
            kind: Kind::Defaults,
            name: Name::default().within(&DEFAULT_NAMESPACE.into()),
        }
    }
}

impl CompiledDefaults {
    /// The applied Defaults, or the built-in ones if there is no such resource.
    pub(crate) fn from_outputs(outputs: &Outputs) -> Arc<Self> {
        let applied = outputs.get::<DefaultsSpec>(&ResourceId::defaults().name);
        let built_in = || Self::new(&DefaultsSpec::default(), None);
        applied.unwrap_or_else(|| Arc::new(built_in()))
    }

    fn new(spec: &DefaultsSpec, tracing: Option<Tracing>) -> Self {
        let DefaultsSpec {
            edition: _,
            // See `InheritedDefaults::new`.
            route_timeout: _,
            max_request_body: _,
            buffering: _,
            retry: _,
            connect_timeout: _,
            acme: _,
            links_leave_root: _,
            max_buffer_memory,
            ref trusted_proxies,
            trusted_hops,
            ref access_log,
            escaped_slashes,
            lenient_urls,
            max_head_size,
            head_timeout,
            idle_timeout,
            stream_idle_timeout,
            request_timeout,
            drain_timeout,
            tracing: _,
            // Compiled with the Authorizations, in `pipeline::authorization`.
            authorization: _,
            traffic_sample,
            bind_ipv6,
            ref namespaces,
        } = *spec;
        let built_in = Defaults::default();
        let or = |time: Option<Time>, default| time.map_or(default, |time| time.0);
        let max_head_bytes = max_head_size.and_then(|size| usize::try_from(size.0).ok());
        let settings = Defaults {
            trusted_proxies: trusted_proxies.as_deref().map(NetworkSet::new),
            trusted_hops: trusted_hops.unwrap_or(built_in.trusted_hops),
            access_logs: access_log
                .as_ref()
                .map(AccessLogsSpec::compile)
                .unwrap_or_default(),
            escaped_slashes: escaped_slashes.unwrap_or(built_in.escaped_slashes),
            hosts_keep_escaped_slashes: escaped_slashes.is_none(),
            lenient_urls: lenient_urls.unwrap_or(built_in.lenient_urls),
            max_head_bytes: max_head_bytes.unwrap_or(built_in.max_head_bytes),
            max_buffer_bytes: max_buffer_memory.map_or(built_in.max_buffer_bytes, |it| it.0),
            head_timeout: or(head_timeout, built_in.head_timeout),
            idle_timeout: or(idle_timeout, built_in.idle_timeout),
            stream_idle_timeout: or(stream_idle_timeout, built_in.stream_idle_timeout),
            spares_quiet_streams: stream_idle_timeout.is_none(),
            request_timeout: or(request_timeout, built_in.request_timeout),
            drain_timeout: or(drain_timeout, built_in.drain_timeout),
            tracing: tracing.map(Arc::new),
            traffic_sample: traffic_sample.unwrap_or(built_in.traffic_sample),
            bind_ipv6: bind_ipv6.unwrap_or(built_in.bind_ipv6),
            grants: Vec::from_iter(namespaces.iter().filter(|it| it.is_restricted()).cloned()),
        };
        Self {
            settings,
            inherited: InheritedDefaults::new(spec),
        }
    }
}

impl InheritedDefaults {
    fn new(spec: &DefaultsSpec) -> Self {
        let retry = (spec.retry.as_ref()).map(|it| it.compile(PolicySource::Defaults));
        Self {
            route_timeout: (spec.route_timeout).map_or(Some(DEFAULT_ROUTE_TIMEOUT), Time::as_limit),
            is_route_timeout_set: spec.route_timeout.is_some(),
            max_request_body: spec.max_request_body.and_then(Size::as_limit),
            buffering: Buffering::default().overridden_by(spec.buffering.as_deref()),
            retry: Arc::new(retry.unwrap_or(RetryPolicy::BUILT_IN)),
            connect_timeout: (spec.connect_timeout).map_or(DEFAULT_CONNECT_TIMEOUT, |it| it.0),
            acme_directory: spec.acme.as_ref().and_then(|acme| acme.directory.clone()),
            links_leave_root: spec.links_leave_root.unwrap_or(true),
        }
    }
}

/// Where the resource that is being compiled may read files.
pub(crate) fn file_scope(context: &CompileContext<'_>) -> FileScope {
    let defaults = CompiledDefaults::from_outputs(context.outputs);
    FileScope {
        namespace: context.resource.namespace().clone(),
        links_leave_root: defaults.inherited.links_leave_root,
    }
}

/// Mesh-wide settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Defaults {
    /// The number of proxies in front whose `x-forwarded-for` is trusted.
    pub trusted_hops: u32,
    /// The peers whose forwarded headers are trusted.
    pub trusted_proxies: Option<NetworkSet>,
    /// The access logs; empty if there are none.
    pub access_logs: Arc<[AccessLog]>,
    /// How `%2F` and `%5C` in paths are handled.
    pub escaped_slashes: EscapedSlashes,
    /// A virtual host has the guarded `keep`, unless it or its listener has a setting.
    pub hosts_keep_escaped_slashes: bool,
    /// Whether raw UTF-8 and a bare `%` are accepted in URLs.
    pub lenient_urls: bool,
    /// The maximum size of a request head; a larger one gets a 431.
    pub max_head_bytes: usize,
    /// The memory that the body buffers of a node share.
    pub max_buffer_bytes: u64,
    /// The timeout for receiving a complete request head.
    pub head_timeout: Duration,
    /// The timeout for a downstream connection without requests.
    pub idle_timeout: Duration,
    /// The timeout for a request or response body that makes no progress.
    pub stream_idle_timeout: Duration,
    /// That timeout does not end a stream or tunnel that only has nothing to send.
    pub spares_quiet_streams: bool,
    /// The timeout for receiving a complete request; zero disables it.
    pub request_timeout: Duration,
    /// How long requests in flight may continue after their listener or cluster is removed.
    pub drain_timeout: Duration,
    /// The tracing settings; `None` if tracing is disabled.
    pub tracing: Option<Arc<Tracing>>,
    /// Whether the proxy keeps a sample of its traffic.
    pub traffic_sample: bool,
    /// Whether `bind: ":port"` serves both IP families.
    pub bind_ipv6: bool,
    /// The namespaces of teams.
    pub grants: Vec<GrantSpec>,
}

impl Defaults {
    /// The entry of a team's namespace.
    pub(crate) fn grant(&self, namespace: &str) -> Option<&GrantSpec> {
        self.grants.iter().find(|it| it.name.as_str() == namespace)
    }
}

impl Default for Defaults {
    fn default() -> Self {
        Self {
            trusted_hops: 0,
            trusted_proxies: None,
            access_logs: Arc::default(),
            escaped_slashes: EscapedSlashes::default(),
            hosts_keep_escaped_slashes: true,
            lenient_urls: true,
            max_head_bytes: 60 * 1024,
            max_buffer_bytes: 256 << 20,
            head_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(3600),
            stream_idle_timeout: Duration::from_secs(300),
            spares_quiet_streams: true,
            request_timeout: Duration::ZERO,
            drain_timeout: Duration::from_secs(30),
            tracing: None,
            traffic_sample: true,
            bind_ipv6: true,
            grants: Vec::new(),
        }
    }
}
