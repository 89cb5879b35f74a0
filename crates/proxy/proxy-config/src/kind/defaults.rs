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
use crate::policy::forwarded::validate_trusted_proxies;
use crate::policy::grant::GrantSpec;
use crate::policy::limits::{DEFAULT_LIMIT, OLD_LIMIT};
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
/// Envoy's default, which applies before edition v0.5.
const OLD_ROUTE_TIMEOUT: Duration = Duration::from_secs(15);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Mesh-wide settings. There is at most one, named `default` in the namespace `default`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DefaultsSpec {
    /// The release whose defaults the mesh follows.
    ///
    /// Default: the current one, at first the release that was running when the first config was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.3"))]
    pub edition: Option<Edition>,
    /// The `timeout` of routes that set none, including the response body. `0s` disables it.
    ///
    /// Default: `5m` for the response head only, or `15s` before edition v0.5.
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
    #[schemars(extend("x-since" = "0.3"))]
    pub buffering: Option<Box<BufferingSpec>>,
    /// The memory that the body buffers of one node share, 1MiB to 1024GiB. At the limit, a request
    /// that must be buffered gets a 503. Response and retry buffers stop growing when half is in use.
    ///
    /// Default: `256MiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.3"))]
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
    #[schemars(extend("x-since" = "0.3"))]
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
    /// Default: as `keep` on each VirtualHost, or `refuse` before edition v0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escaped_slashes: Option<EscapedSlashes>,
    /// Accepts raw UTF-8 in URLs, and a `%` that starts no escape in paths. Routes match them as if
    /// they were escaped (`%C3%A9`, `%25`), and they are forwarded as sent. If `false`, such
    /// requests get a 400.
    ///
    /// Default: `true`, or `false` before edition v0.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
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
    /// Default: `5m`, which with edition v0.5 spares a quiet stream or tunnel.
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
    #[schemars(extend("x-since" = "0.2"))]
    pub tracing: Option<Box<TracingSpec>>,
    /// The ACME CA of listeners with `tls: auto`.
    ///
    /// Default: Let's Encrypt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
    pub acme: Option<Box<AcmeSpec>>,
    /// What happens to calls to a Service that no Authorization covers.
    ///
    /// Default: `{ default: allow }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.2"))]
    pub authorization: Option<DefaultAuthorizationSpec>,
    /// Each node keeps a sample of the last 15 minutes' traffic in memory, to predict the impact of
    /// a change. `false` stops that and clears the sample.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.3"))]
    pub traffic_sample: Option<bool>,
    /// The namespaces of teams, and what each may use outside its own. With edition v0.5, a writer
    /// who is limited to a namespace needs an entry here to connect to any address. A removed entry
    /// stays, without its grants.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-since" = "0.5"))]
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
        let first_edition = context.outputs.first_edition;
        Some(CompiledDefaults::new(self, tracing, first_edition))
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
    /// The defaults are those of edition v0.5, with which an application works as it does without
    /// a proxy.
    pub(crate) is_transparent: bool,
    pub(crate) route_timeout: Option<Duration>,
    pub(crate) is_route_timeout_set: bool,
    pub(crate) max_request_body: Option<u64>,
    pub(crate) buffering: Buffering,
    pub(crate) retry: Arc<RetryPolicy>,
    pub(crate) connect_timeout: Duration,
    pub(crate) acme_directory: Option<HttpUrl>,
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
        let built_in = || Self::new(&DefaultsSpec::default(), None, outputs.first_edition);
        applied.unwrap_or_else(|| Arc::new(built_in()))
    }

    fn new(spec: &DefaultsSpec, tracing: Option<Tracing>, first_edition: Edition) -> Self {
        let DefaultsSpec {
            edition,
            // See `InheritedDefaults::new`.
            route_timeout: _,
            max_request_body: _,
            buffering: _,
            retry: _,
            connect_timeout: _,
            acme: _,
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
            ref namespaces,
        } = *spec;
        let built_in = Defaults::default();
        let is_transparent = edition.unwrap_or(first_edition) >= Edition::V0_5;
        let or = |time: Option<Time>, default| time.map_or(default, |time| time.0);
        let max_head_bytes = max_head_size.and_then(|size| usize::try_from(size.0).ok());
        let settings = Defaults {
            edition,
            trusted_proxies: trusted_proxies.as_deref().map(NetworkSet::new),
            trusted_hops: trusted_hops.unwrap_or(built_in.trusted_hops),
            access_logs: access_log
                .as_ref()
                .map(AccessLogsSpec::compile)
                .unwrap_or_default(),
            escaped_slashes: escaped_slashes.unwrap_or(built_in.escaped_slashes),
            hosts_keep_escaped_slashes: is_transparent && escaped_slashes.is_none(),
            lenient_urls: lenient_urls.unwrap_or(is_transparent),
            max_head_bytes: max_head_bytes.unwrap_or(built_in.max_head_bytes),
            max_buffer_bytes: max_buffer_memory.map_or(built_in.max_buffer_bytes, |it| it.0),
            head_timeout: or(head_timeout, built_in.head_timeout),
            idle_timeout: or(idle_timeout, built_in.idle_timeout),
            stream_idle_timeout: or(stream_idle_timeout, built_in.stream_idle_timeout),
            spares_quiet_streams: is_transparent && stream_idle_timeout.is_none(),
            request_timeout: or(request_timeout, built_in.request_timeout),
            drain_timeout: or(drain_timeout, built_in.drain_timeout),
            tracing: tracing.map(Arc::new),
            traffic_sample: traffic_sample.unwrap_or(built_in.traffic_sample),
            grants: Vec::from_iter(namespaces.iter().filter(|it| it.is_restricted()).cloned()),
        };
        Self {
            settings,
            inherited: InheritedDefaults::new(spec, is_transparent),
        }
    }
}

impl InheritedDefaults {
    fn new(spec: &DefaultsSpec, is_transparent: bool) -> Self {
        let route_timeout = match is_transparent {
            true => DEFAULT_ROUTE_TIMEOUT,
            false => OLD_ROUTE_TIMEOUT,
        };
        let retry = (spec.retry.as_ref()).map(|it| it.compile(PolicySource::Defaults));
        Self {
            is_transparent,
            route_timeout: (spec.route_timeout).map_or(Some(route_timeout), Time::as_limit),
            is_route_timeout_set: spec.route_timeout.is_some(),
            max_request_body: spec.max_request_body.and_then(Size::as_limit),
            buffering: Buffering::default().overridden_by(spec.buffering.as_deref()),
            retry: Arc::new(retry.unwrap_or(RetryPolicy::BUILT_IN)),
            connect_timeout: (spec.connect_timeout).map_or(DEFAULT_CONNECT_TIMEOUT, |it| it.0),
            acme_directory: spec.acme.as_ref().and_then(|acme| acme.directory.clone()),
        }
    }

    /// The default of a Cluster's limits on connections and requests.
    pub(crate) fn cluster_limit(&self) -> u32 {
        match self.is_transparent {
            true => DEFAULT_LIMIT,
            false => OLD_LIMIT,
        }
    }
}

/// Mesh-wide settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Defaults {
    /// The edition that the operator has chosen, if any.
    pub edition: Option<Edition>,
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
            edition: None,
            trusted_hops: 0,
            trusted_proxies: None,
            access_logs: Arc::default(),
            escaped_slashes: EscapedSlashes::default(),
            hosts_keep_escaped_slashes: false,
            lenient_urls: false,
            max_head_bytes: 60 * 1024,
            max_buffer_bytes: 256 << 20,
            head_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(3600),
            stream_idle_timeout: Duration::from_secs(300),
            spares_quiet_streams: false,
            request_timeout: Duration::ZERO,
            drain_timeout: Duration::from_secs(30),
            tracing: None,
            traffic_sample: true,
            grants: Vec::new(),
        }
    }
}
