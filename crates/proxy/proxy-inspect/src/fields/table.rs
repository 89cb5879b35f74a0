//! The class of every field, by the name of its type in the JSON Schema.
//!
//! A field that holds others has the class of its removal, and `kind` has that of deleting the
//! resource. CONTRIBUTING.md explains how to choose a class.

use super::class::{Check, Class, Traffic};

/// Stands for every kind that does not list the field itself.
pub(super) const METADATA: &str = "Metadata";

/// These have the class of the field that holds their type, or that refers to their resource.
const INHERITED: &str = "
    Secret: certificate_chain private_key trusted_ca values
    Plugin: sha256 size
    HeaderEditsSpec: remove set add add_if_absent
    SecretValueRef: secret key
    EnvFromSpec: secret
    HeaderSecretSpec: secret key prefix
    CertificateFiles: certificate_chain private_key
    MatchSpec: path_prefix path path_template path_regex grpc methods headers query client_ips parts
    PartSpec: name regexes repeated
    HeaderSpec: name exact prefix suffix contains regex present invert
    QuerySpec: name exact prefix regex present
    AuthorizeRuleSpec: name client_ips identities claims methods path path_prefix path_template
        path_regex grpc headers query unless
    RegexRewriteSpec: pattern substitution
    Targets: service port subset
    Target: cluster service port subset weight";

const CLASSIFIED: &[(Class, &str)] = &[
    (
        Class::NoEffect,
        "Metadata: schema namespace name labels annotations owner
        Secret: kind
        Plugin: kind
        Defaults: kind edition access_log traffic_sample
        VirtualHost: access_log expect
        RouteSpec: access_log
        AccessLogSpec: name mode format fields path when
        LogConditionSpec: errors statuses flags min_duration sample_percent
        LogSelectionSpec: logs when
        TracingSpec: protocol trusted_ca headers service_name attributes header_attributes
        Expectation: get method scheme host headers client_ip to status redirect
        Settings: schemas unchecked
        Cluster: edge_namespaces
        GrantSpec: ports hosts skip_filters
        KeyPolicy: kind prefix history values format max_size
        KeyHistorySpec: versions max_age
        RolloutPolicy: kind stage_by_default stages bake min_requests traffic_timeout
            on_low_traffic hold_timeout confirm_not_judged watch thresholds
        StageSpec: count percent zones nodes bake
        ThresholdsSpec: errors client_errors slow_requests latency_floor unhealthy_endpoints",
    ),
    (
        Class::Replayed,
        "Defaults: max_request_body max_head_size bind_ipv6 links_leave_root
        Listener: kind routes to sni_domains redirect_to_https
        TlsRouteSpec: match to
        TlsMatchSpec: server_names alpn
        VirtualHost: kind listeners domains routes
        RouteSpec: match to subset redirect respond files max_request_body
        RewriteSpec: path path_prefix path_regex path_template
        RedirectSpec: code
        RespondSpec: status
        AuthorizeSpec: allow deny
        Cluster: kind
        Service: kind labels
        Segment: kind namespaces service_labels networks
        Authorization: kind service allow deny
        CallRuleSpec: from namespaces segments ports methods path path_prefix",
    ),
    (Class::Checked(Check::Listeners), "Listener: bind nodes"),
    (
        Class::Checked(Check::Certificates),
        "ListenerTlsFields: certificates issuer",
    ),
    (Class::Checked(Check::Files), "FilesSpec: root fallback"),
    (
        Class::Checked(Check::Endpoints),
        "Cluster: endpoints dns_family service
        EndpointFields: address
        ClusterTlsSpec: trusted_ca sni subject_alt_names pinned_sha256 minimum_version
        Service: instances
        StaticInstanceSpec: address ports node",
    ),
    (
        Class::Checked(Check::Probes),
        "Cluster: probe
        Service: probe
        HealthCheckSpec: http grpc tcp steps port host timeout healthy_statuses fail_closed
        ProbeStepSpec: send send_hex expect expect_hex",
    ),
    (
        Class::Checked(Check::Providers),
        "OidcSpec: issuer client_id client_secret trusted_ca discovery_url client_auth
        OidcEndpointsSpec: token jwks
        JwksSpec: url discover trusted_ca",
    ),
    (
        Class::Checked(Check::Instances),
        "Settings: kind service env env_from files overrides on_change start_timeout
            min_healthy_time fall_back
        OverrideSpec: nodes env files
        OnChangeSignal: signal",
    ),
    (
        Class::Traffic(Traffic::Requests),
        "Metadata: nodes
        Defaults: route_timeout buffering connect_timeout trusted_proxies trusted_hops
            escaped_slashes lenient_urls head_timeout request_timeout tracing namespaces
        GrantSpec: name node_upstreams restricted
        Cluster: withdrawn_namespaces
        Service: withdrawn_namespaces
        TracingSpec: otlp zipkin sample_percent client_sampling propagation
        SamplingSpec: sample_percent client_sampling
        BufferingSpec: request require_length response
        Listener: protocol tls proxy_protocol head_timeout request_timeout trusted_proxies
            trusted_hops untrusted_forwarded_headers escaped_slashes lenient_urls http2 headers
            filters
        ListenerTlsFields: mode
        ClientCertificateSpec: x_forwarded_client_cert
        ProxyProtocolFields: mode trusted_sources
        VirtualHost: filters headers tracing escaped_slashes buffering
        RouteSpec: name filters rewrite timeout buffering hash sticky headers tracing
        RetrySpec: per_try_timeout hedge
        RewriteSpec: host host_from_header host_from_endpoint strip_port
        RedirectSpec: strip_query
        FilesSpec: candidates extensions index precompressed
        CandidateSpec: file
        HashSpec: header cookie source_ip query_parameter terminal
        CookieSpec: name ttl path domain secure same_site
        StickySpec: ttl domain secure same_site
        HeadersSpec: request
        Cluster: http http2 preserve_header_case forward_expect max_response_head_size
            max_response_headers balance tls proxy_protocol connect_timeout minimum_ring_size
            subsets prefer_zone headers
        EndpointFields: weight zone priority labels
        ClusterTlsSpec: auto_sni certificate alpn
        SubsetsSpec: keys fallback default
        Service: protocol ports edge_namespaces balance connect_timeout subsets prefer_zone
            probe_port
        NamedPortSpec: name port target protocol
        StaticInstanceSpec: name labels weight
        FilterSpec: name fault wasm
        ApiKeySpec: keys from name_header forward
        BasicAuthSpec: users user_header forward
        CredentialSourceSpec: header prefix query cookie
        JwtSpec: issuer audiences jwks providers from forward claims_to_headers payload_header
        JwtProviderSpec: issuer audiences jwks
        JwksSpec: inline pem hmac
        OidcSpec: cookie_secret claims_to_headers forward_access_token
        ExtAuthzSpec: cluster url protocol timeout path_prefix path request_headers service_headers
            upstream_headers client_headers_on_success context_extensions body
        AuthzBodySpec: max_size allow_partial pack_as_bytes
        FaultSpec: abort delay match for started_at until
        AbortSpec: status grpc_status percent
        DelaySpec: duration percent
        RateLimitSpec: headers
        WasmSpec: plugin config vm_config root_id environment clusters cpu_limit fuel memory
            max_buffered_body pause_headers_only",
    ),
    (
        Class::Traffic(Traffic::Handshakes),
        "ListenerTlsFields: strict_sni client_certificate minimum_version alpn handshake_timeout
        ClientCertificateSpec: trusted_ca mode subject_alt_names",
    ),
    (
        Class::Traffic(Traffic::ErrorResponses),
        "Listener: error_pages
        VirtualHost: error_pages
        RouteSpec: error_pages maintenance
        MaintenanceSpec: root path status
        ErrorPageSpec: statuses upstream html file json
        ErrorFileSpec: root path",
    ),
    (
        Class::Traffic(Traffic::Denied),
        "Defaults: authorization
        DefaultAuthorizationSpec: default dry_run
        Segment: dry_run
        Authorization: dry_run
        CallRuleSpec: logins
        RouteSpec: skip_filters
        FilterSpec: api_key authorize basic_auth ext_authz jwt
        ApiKeySpec: optional
        AuthorizeSpec: dry_run
        BasicAuthSpec: realm optional
        JwtSpec: optional clock_skew require_expiration
        ExtAuthzSpec: client_headers_on_denial",
    ),
    (
        Class::Traffic(Traffic::Failures),
        "Defaults: retry
        RouteSpec: retry
        RetrySpec: when times status_codes headers back_off retry_after non_idempotent
        BackOffSpec: base max
        BufferingSpec: retry
        LimitsSpec: retries retry_budget
        Cluster: panic_threshold slow_start outlier overprovisioning_factor
        Service: instance_wait outage_timeout panic_threshold slow_start outlier
        HealthCheckSpec: every unhealthy_after healthy_after hold_new_endpoints close_sessions
        SlowStartSpec: window aggression min_weight_percent
        OutlierSpec: consecutive_5xx consecutive_gateway_failure split_external_local_origin_errors
            consecutive_local_origin_failure success_rate success_rate_minimum_hosts
            success_rate_request_volume success_rate_stdev_factor failure_percentage_threshold
            failure_percentage_minimum_hosts failure_percentage_request_volume interval
            base_ejection_time max_ejection_time max_ejection_time_jitter max_ejection_percent
        JwksSpec: refresh timeout
        ExtAuthzSpec: fail_open status_on_error
        WasmSpec: fail_open",
    ),
    (
        Class::Traffic(Traffic::LongSessions),
        "Defaults: idle_timeout stream_idle_timeout drain_timeout
        Listener: idle_timeout stream_idle_timeout connection_keepalive
        RouteSpec: idle_timeout max_stream_duration upgrades
        Cluster: idle_timeout connections
        Service: idle_timeout upgrades
        ConnectionsSpec: max_requests_per_connection max_connection_duration tcp_keepalive
            connection_keepalive
        TcpKeepaliveSpec: keepalive_time keepalive_interval keepalive_probes
        ConnectionKeepaliveSpec: interval timeout
        OidcSpec: session_lifetime max_stale",
    ),
    (
        Class::Traffic(Traffic::PeakLoad),
        "Defaults: max_buffer_memory
        Listener: connections_per_client
        ClientConnectionsSpec: max exempt
        Http2Spec: max_concurrent_streams initial_stream_window_size max_stream_window_size
        Cluster: limits hash_balance_factor
        Service: limits
        LimitsSpec: connections pending requests tunnels
        FilterSpec: rate_limit
        RateLimitSpec: requests per burst concurrent by scope dry_run exempt plans
        RateLimitField: header claim
        RateLimitPlanSpec: name match users requests per burst concurrent unlimited
        CompressSpec: max_active
        DelaySpec: max_active",
    ),
    (
        Class::Traffic(Traffic::Mirrored),
        "RouteSpec: mirror
        MirrorSpec: to service port subset percent keep_host",
    ),
    (
        Class::Traffic(Traffic::CrossOrigin),
        "FilterSpec: cors
        CorsSpec: origins origin_regex methods headers expose_headers max_age credentials
            private_network",
    ),
    (
        Class::Traffic(Traffic::Content),
        "FilterSpec: compress
        ResponseRewriteSpec: hosts paths urls
        RedirectSpec: scheme host port strip_port path path_prefix path_regex path_template
        RespondSpec: body headers
        CompressSpec: encodings min_size content_types levels
        CompressLevelsSpec: gzip br zstd
        RewriteSpec: response
        FilesSpec: content_types builtin_types default_type
        CandidateSpec: headers
        HeadersSpec: response response_on_success",
    ),
    (
        Class::Traffic(Traffic::Grpc),
        "RouteSpec: grpc_timeout_max
        FilterSpec: grpc_web",
    ),
    (
        Class::Traffic(Traffic::Http3),
        "Listener: http3 http3_advertised_port",
    ),
    (
        Class::Traffic(Traffic::Logins),
        "FilterSpec: oidc
        OidcSpec: scopes parameters userinfo callback_path logout_path post_logout_url
            keep_claims endpoints provider_logout
        OidcEndpointsSpec: authorization userinfo revocation end_session
        ExtAuthzSpec: sign_in
        SignInSpec: url follow_location return_parameter absolute_return",
    ),
    (
        Class::Traffic(Traffic::CertificateOrders),
        "Defaults: acme
        ListenerTlsFields: acme
        AcmeSpec: directory email trusted_ca external_account challenges dns profile
        ExternalAccountSpec: key_id key_file
        AcmeDnsSpec: rfc2136 use_command domains resolvers propagation_timeout propagation_delay
        Rfc2136Spec: server key_name key algorithm",
    ),
    (
        Class::Traffic(Traffic::Workload),
        "Service: user egress keys
        KeysPrefixSpec: prefix access",
    ),
];

/// Each field as `Type.field`, with its class unless that is inherited.
pub(super) fn entries() -> impl Iterator<Item = (String, Option<Class>)> {
    let groups = CLASSIFIED.iter().map(|(class, text)| (Some(*class), *text));
    groups.chain([(None, INHERITED)]).flat_map(|(class, text)| {
        let mut owner = "";
        text.split_whitespace().filter_map(move |word| {
            let heading = word.strip_suffix(':');
            owner = heading.unwrap_or(owner);
            heading
                .is_none()
                .then(|| (format!("{owner}.{word}"), class))
        })
    })
}
