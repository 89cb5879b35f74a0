//! Transport sockets: TLS from clients and to upstreams.
//!
//! If a check of the peer's certificate cannot be converted, the whole context is lost, so that no
//! peer is accepted that Envoy would have rejected.

mod material;
mod validation;

use std::net::IpAddr;

use proxy_config::{AlpnName, SubjectName};
use serde_json::{Value, json};

use self::validation::Validation;
use super::context::Context;
use super::extension::Extension;
use super::read::{Lost, Read, compact, lost, parses, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

/// The transport of a filter chain or a cluster.
#[derive(Default)]
pub(super) struct Transport<'a> {
    /// The TLS context.
    pub(super) tls: Option<Field<'a>>,
    /// The version of the PROXY protocol that upstreams get.
    pub(super) proxy_protocol: Option<&'static str>,
}

impl<'a> Transport<'a> {
    /// Reads the `transport_socket` of `parent`, or the `tls_context` of v2.
    pub(super) fn of(parent: Field<'a>) -> Result<Self, Lost> {
        let Some(socket) = parent.get("transport_socket") else {
            return Ok(Self::with_tls(parent.get("tls_context")));
        };
        let extension = Extension::of(socket);
        let is_tls = extension.kind.ends_with("streamTlsContext") || extension.is("", "tls");
        if is_tls || socket.has("tls_context") {
            let context = extension.config.or_else(|| socket.get("tls_context"));
            return Ok(Self::with_tls(context.or(Some(socket))));
        }
        if extension.is("RawBuffer", "raw_buffer") {
            return Ok(Self::default());
        }
        match extension.config {
            Some(config)
                if extension.is("ProxyProtocolUpstreamTransport", "upstream_proxy_protocol") =>
            {
                config.same_all(&["allow_unspecified_address", "tlv_as_pool_key"]);
                config.drop_all(&[
                    ("config.pass_through_tlvs", Routing, "upstreams get no TLVs"),
                    ("config.added_tlvs", Routing, "upstreams get no TLVs"),
                ]);
                let version = config.at("config.version").and_then(Field::keyword);
                Ok(Self {
                    proxy_protocol: Some(if version.as_deref() == Some("V2") {
                        "v2"
                    } else {
                        "v1"
                    }),
                    ..Self::of(config)?
                })
            }
            _ => {
                let consequence = format!(
                    "the transport {:?} is not supported, so no connection is made with it; use \
                     TLS over TCP",
                    extension.label()
                );
                Err(lost(socket, Security, &consequence))
            }
        }
    }

    fn with_tls(tls: Option<Field<'a>>) -> Self {
        Self {
            tls,
            proxy_protocol: None,
        }
    }
}

/// What a `CommonTlsContext` holds.
#[derive(Default)]
struct Common {
    certificates: Vec<Value>,
    validation: Validation,
    minimum_version: Option<&'static str>,
    alpn: Vec<String>,
}

impl Common {
    fn of<'a>(context: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Self, Lost> {
        let Some(common) = context.get("common_tls_context") else {
            return Ok(Self::default());
        };
        common.drop_all(&[("key_log", Telemetry, "session keys are not logged")]);
        let has_plugin = common.lacks_support(
            &[
                "tls_certificate_provider_instance",
                "tls_certificate_certificate_provider",
                "tls_certificate_certificate_provider_instance",
                "custom_handshaker",
                "custom_tls_certificate_selector",
                "validation_context_certificate_provider",
                "validation_context_certificate_provider_instance",
            ],
            Security,
            "TLS plugins are not supported, so no connection is made; use files or Secrets",
        );
        let mut alpn = Vec::new();
        for list in common
            .list("alpn_protocols")
            .into_iter()
            .filter_map(Field::text)
        {
            for name in list
                .split(',')
                .map(str::trim)
                .filter(|it| parses::<AlpnName>(it))
            {
                push_new(&mut alpn, name.to_owned());
            }
        }
        let minimum_version = common.get("tls_params").and_then(parameters);
        let certificates = material::certificates(common, cx);
        let validation = Validation::of(common, cx);
        if has_plugin {
            return Err(Lost);
        }
        Ok(Self {
            certificates: certificates?,
            validation: validation?,
            minimum_version,
            alpn,
        })
    }
}

/// Reads `tls_params`. Returns the minimum version, unless it is Skein's default.
fn parameters(parameters: Field<'_>) -> Option<&'static str> {
    parameters.drop_each(
        &["cipher_suites", "ecdh_curves", "signature_algorithms"],
        Behavior,
        "Skein's algorithms are fixed: forward secrecy with AES-GCM or ChaCha20-Poly1305",
    );
    parameters.drop_all(&[(
        "compliance_policies",
        Security,
        "the policy is not enforced",
    )]);
    let maximum = "tls_maximum_protocol_version";
    if !matches!(
        parameters.keyword_of(maximum).as_deref(),
        None | Some("TLS_AUTO" | "TLSV1_3")
    ) {
        parameters.drop_each(&[maximum], Behavior, "TLS 1.3 is always offered");
    }
    let minimum = parameters.get("tls_minimum_protocol_version")?;
    match minimum.keyword()?.as_str() {
        "TLSV1_3" => return Some("TLSv1_3"),
        "TLSV1_2" | "TLS_AUTO" => {}
        "TLSV1_0" | "TLSV1_1" => minimum.dropped(Behavior, "peers without TLS 1.2 cannot connect"),
        _ => minimum.invalid("unknown TLS version", "write TLSv1_2 or TLSv1_3"),
    }
    None
}

/// TLS termination by one filter chain.
#[derive(Clone, PartialEq)]
pub(super) struct Downstream {
    pub(super) certificates: Vec<Value>,
    /// Null if clients are not asked for one.
    pub(super) client_certificate: Value,
    pub(super) minimum_version: Option<&'static str>,
    pub(super) alpn: Vec<String>,
    pub(super) requires_sni: bool,
}

/// Converts a `DownstreamTlsContext`.
pub(super) fn downstream<'a>(
    context: Field<'a>,
    cx: &mut Context<'a, '_>,
) -> Result<Downstream, Lost> {
    context.drop_each(
        &[
            "session_ticket_keys",
            "session_ticket_keys_sds_secret_config",
            "session_timeout",
            "disable_stateless_session_resumption",
            "disable_stateful_session_resumption",
        ],
        Behavior,
        "session resumption cannot be configured",
    );
    context.drop_all(&[
        (
            "ocsp_staple_policy",
            Behavior,
            "OCSP responses are not stapled",
        ),
        (
            "full_scan_certs_on_sni_mismatch",
            Behavior,
            "an unknown name gets the first certificate",
        ),
        (
            "prefer_client_ciphers",
            Behavior,
            "the order of cipher suites cannot be configured",
        ),
    ]);
    let is_required = context.flag_of("require_client_certificate") == Some(true);
    let requires_sni = context.flag_of("require_sni") == Some(true);
    let common = Common::of(context, cx)?;
    let Validation {
        trusted_ca,
        names,
        pins,
    } = common.validation;
    let problem = if common.certificates.is_empty() {
        Some("there is no certificate, so these connections are refused; add one")
    } else if !pins.is_empty() || (trusted_ca.is_none() && (is_required || !names.is_empty())) {
        Some(
            "client certificates can only be verified by a CA and by name, so these connections \
             are refused; set `trusted_ca`, without hashes",
        )
    } else {
        None
    };
    if let Some(problem) = problem {
        return Err(lost(context, Security, problem));
    }
    // Envoy requires a certificate whenever it has names to check.
    let mode = (!is_required && names.is_empty()).then_some("optional");
    let client =
        trusted_ca.map(|ca| json!({ "trusted_ca": ca, "mode": mode, "subject_alt_names": names }));
    Ok(Downstream {
        certificates: common.certificates,
        client_certificate: compact(client.unwrap_or_default()),
        minimum_version: common.minimum_version,
        alpn: common.alpn,
        requires_sni,
    })
}

/// Converts an `UpstreamTlsContext`, for a cluster with the HTTP version `http`.
pub(super) fn upstream<'a>(
    context: Field<'a>,
    http: &str,
    auto_sni: bool,
    cx: &mut Context<'a, '_>,
) -> Result<Value, Lost> {
    context.same_all(&[
        "auto_host_sni",
        "auto_sni_san_validation",
        "enforce_rsa_key_usage",
    ]);
    context.drop_flag(
        "allow_renegotiation",
        true,
        Behavior,
        "renegotiation is always refused",
    );
    context.drop_all(&[(
        "max_session_keys",
        Behavior,
        "session resumption cannot be configured",
    )]);
    let sni = server_name(context).filter(|_| !auto_sni);
    let Common {
        certificates,
        validation,
        minimum_version,
        mut alpn,
    } = Common::of(context, cx)?;
    let Validation {
        mut trusted_ca,
        mut names,
        pins,
    } = validation;
    let difference = if !pins.is_empty() {
        let had_more = trusted_ca.take().is_some() | !std::mem::take(&mut names).is_empty();
        had_more.then_some("only the hash of the certificate is checked, not its issuer or dates")
    } else if trusted_ca.is_none() {
        Some(
            "Skein always verifies the upstream, so a self-signed or privately issued certificate \
             fails; if it has one, set `tls.trusted_ca` or `tls.pinned_sha256`",
        )
    } else {
        (names.is_empty() && !auto_sni).then_some(
            "the upstream's certificate must also match its server name; set \
             `tls.subject_alt_names` if it has another",
        )
    };
    if let Some(difference) = difference {
        context.differs(Behavior, difference);
    }
    // Skein derives these from `http`, and offering another version would break requests.
    if alpn.iter().all(|name| name == "h2" || name == "http/1.1") {
        alpn.clear();
    } else if http == "h2" {
        push_new(&mut alpn, "h2".to_owned());
    }
    let tls = compact(json!({
        "trusted_ca": trusted_ca,
        "sni": sni,
        "auto_sni": auto_sni.then_some(true),
        "subject_alt_names": names,
        "pinned_sha256": pins,
        "certificate": certificates.first(),
        "minimum_version": minimum_version,
        "alpn": alpn,
    }));
    Ok(if tls.is_null() { json!({}) } else { tls })
}

fn server_name(context: Field<'_>) -> Option<&str> {
    let field = context.get("sni")?;
    let name = field.text().filter(|name| !name.is_empty())?;
    if !parses::<SubjectName>(name) || parses::<IpAddr>(name) {
        field.dropped(Routing, "not a host name, so the endpoint's name is sent");
        return None;
    }
    Some(name)
}
