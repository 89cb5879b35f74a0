//! Transport sockets for TLS in both directions, and SDS secrets.

use std::net::IpAddr;

use proxy_config::compiled::{
    CaSource, CertificateId, CertificateSource, ClientCertificate, Cluster, ClusterTls, IssuerKind,
    Listener, ListenerIssuer, ListenerTls, TlsVersion,
};
use proxy_config::{Domain, Kind};
use serde_json::{Value, json};

use crate::context::{Certificate, Context, Credentials, KeyPair, Place, Refusal, Unsupported};
use crate::json::{ads, extension, flag, merged};

/// Envoy has no notion of the system's CAs. This is where its own image and Debian keep them.
const SYSTEM_CA_FILE: &str = "/etc/ssl/certs/ca-certificates.crt";

/// A name that no certificate has (RFC 6761, 6.4). Without any name, Envoy would accept them all.
const NO_NAME: &str = "no-name.invalid";

/// The transport socket of a listener's filter chain.
pub(crate) fn downstream(
    listener: &Listener,
    tls: &ListenerTls,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let ListenerTls {
        is_optional: _,
        issuer,
        certificates,
        strict_sni,
        client,
        minimum_version,
        alpn,
        handshake_timeout: _,
    } = tls;
    if *strict_sni {
        let reason = "Envoy cannot reject the server names that match no certificate";
        return Err(Refusal::new("tls.strict_sni", reason));
    }
    let managed = match issuer {
        Some(issuer) => managed_certificates(listener, issuer, cx)?,
        None => Vec::new(),
    };
    if certificates.is_empty() && managed.is_empty() {
        let reason = "no managed certificate is available";
        return Err(Refusal::new("tls", reason));
    }
    let common = json!({
        "tls_params": parameters(*minimum_version),
        "alpn_protocols": alpn,
        "validation_context": client.as_ref().map(client_validation),
    });
    let context = json!({
        "common_tls_context": merged(common, own_certificates(certificates, managed, cx)?),
        "require_client_certificate": client.as_ref().map(|client| !client.is_optional),
    });
    Ok(socket("DownstreamTlsContext", context))
}

/// The settings that decide which clients can connect.
pub(crate) fn requirements(tls: &ListenerTls) -> Value {
    let client = tls.client.as_ref();
    json!({
        "is_optional": tls.is_optional,
        "versions": parameters(tls.minimum_version),
        "client": client.map(client_validation),
        "is_client_optional": client.map(|client| client.is_optional),
    })
}

fn client_validation(client: &ClientCertificate) -> Value {
    let ClientCertificate {
        trusted_ca,
        is_optional: _,
        subject_alt_names,
        forwarded: _,
    } = client;
    json!({
        "trusted_ca": ca(trusted_ca),
        "match_typed_subject_alt_names": name_matchers(subject_alt_names),
    })
}

/// The transport socket of a cluster.
pub(crate) fn upstream(
    cluster: &Cluster,
    tls: &ClusterTls,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let ClusterTls {
        trusted_ca,
        sni,
        auto_sni,
        subject_alt_names,
        pinned_sha256,
        certificate,
        minimum_version,
        alpn,
    } = tls;
    let at = Place::new(Kind::Cluster, &cluster.name).field("tls");
    let uses_hostname = sni.is_none() && !auto_sni;
    let verifies_sni = subject_alt_names.is_empty() && pinned_sha256.is_empty();
    let mut names = subject_alt_names.to_vec();
    if verifies_sni {
        // These apply when Envoy sends no SNI, as for an endpoint without a hostname.
        let addresses = cluster.endpoints.iter().filter(|_| uses_hostname);
        names.extend(addresses.map(|it| it.address.ip().to_string().into()));
        names.extend(sni.clone());
        if names.is_empty() {
            names.push(NO_NAME.into());
        }
    }
    let validation = match pinned_sha256.is_empty() {
        true => json!({
            "trusted_ca": ca_or_system(trusted_ca.as_ref(), &at, cx),
            "match_typed_subject_alt_names": name_matchers(&names),
        }),
        false => {
            json!({"verify_certificate_hash": pinned_sha256})
        }
    };
    let common = json!({
        "tls_params": parameters(*minimum_version),
        "alpn_protocols": alpn,
        "validation_context": validation,
    });
    let certificates = own_certificates(certificate.as_slice(), Vec::new(), cx)?;
    let context = json!({
        "common_tls_context": merged(common, certificates),
        "sni": sni.as_ref().filter(|name| name.parse::<IpAddr>().is_err()),
        "auto_host_sni": flag(uses_hostname),
        "auto_sni_san_validation": flag(verifies_sni && sni.is_none()),
    });
    Ok(socket("UpstreamTlsContext", context))
}

/// The transport socket for the host of an `https` URL.
pub(crate) fn for_host(
    host: &str,
    trusted_ca: Option<&CaSource>,
    at: &Place,
    cx: &mut Context<'_>,
) -> Value {
    let context = json!({
        "common_tls_context": {
            "tls_params": parameters(TlsVersion::V12),
            "validation_context": {
                "trusted_ca": ca_or_system(trusted_ca, at, cx),
                "match_typed_subject_alt_names": name_matchers(&[host.into()]),
            },
        },
        "sni": host.parse::<IpAddr>().is_err().then_some(host),
    });
    socket("UpstreamTlsContext", context)
}

/// The SDS secret `name`.
pub(crate) fn secret(
    name: &str,
    certificate: &Certificate,
    credentials: Option<&dyn Credentials>,
) -> Result<Value, Unsupported> {
    let pair = match certificate {
        Certificate::Files(paths) => return Ok(json!({"name": name, "tls_certificate": paths})),
        Certificate::Managed(pair) => pair.clone(),
        Certificate::Secret { name, chain, key } => {
            let key = credentials.and_then(|credentials| credentials.private_key(name, key));
            let sealed = || {
                let refusal = Refusal::new("private_key", "the key cannot be unsealed here");
                Place::new(Kind::Secret, name).refusal(&refusal, "TLS fails where it is used")
            };
            KeyPair {
                certificate_chain: chain.text().to_string(),
                private_key: key.ok_or_else(sealed)?,
            }
        }
    };
    Ok(json!({
        "name": name,
        "tls_certificate": {
            "certificate_chain": {"inline_string": pair.certificate_chain},
            "private_key": {"inline_string": pair.private_key},
        },
    }))
}

fn socket(context_type: &str, context: Value) -> Value {
    let kind = format!("transport_sockets.tls.v3.{context_type}");
    extension("envoy.transport_sockets.tls", &kind, context)
}

/// Towards upstreams, Envoy's default maximum is TLS 1.2.
fn parameters(minimum: TlsVersion) -> Value {
    let minimum = match minimum {
        TlsVersion::V12 => "TLSv1_2",
        TlsVersion::V13 => "TLSv1_3",
    };
    json!({"tls_minimum_protocol_version": minimum, "tls_maximum_protocol_version": "TLSv1_3"})
}

/// The certificate fields of a `CommonTlsContext`. Envoy reads either files or secrets, not both,
/// so in a mixed list the files become secrets too.
fn own_certificates(
    sources: &[CertificateSource],
    managed: Vec<String>,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let is_file = |source: &_| matches!(source, CertificateSource::Files { .. });
    let are_files = managed.is_empty() && sources.iter().all(is_file);
    let (mut files, mut secrets) = (Vec::new(), Vec::new());
    for source in sources {
        let (name, certificate) = match source {
            CertificateSource::Files {
                certificate_chain,
                private_key,
            } => {
                let paths = json!({
                    "certificate_chain": {"filename": certificate_chain},
                    "private_key": {"filename": private_key},
                });
                if are_files {
                    files.push(paths);
                    continue;
                }
                let name = format!("files:{certificate_chain}:{private_key}");
                (name, Certificate::Files(paths))
            }
            CertificateSource::Secret {
                name,
                certificate_chain,
                private_key,
            } => {
                cx.require_credentials("tls")?;
                let certificate = Certificate::Secret {
                    name: name.clone(),
                    chain: certificate_chain.clone(),
                    key: private_key.clone(),
                };
                (format!("{}/{}", name.namespace, name.name), certificate)
            }
        };
        cx.collected.certificates.insert(name.clone(), certificate);
        secrets.push(name);
    }
    let source = (!cx.is_static).then(ads);
    let secrets = secrets.into_iter().chain(managed);
    let secrets: Value = secrets
        .map(|name| json!({"name": name, "sds_config": source}))
        .collect();
    Ok(json!({"tls_certificates": files, "tls_certificate_sds_secret_configs": secrets}))
}

/// The names of the secrets for the listener's domains that have a certificate.
fn managed_certificates(
    listener: &Listener,
    issuer: &ListenerIssuer,
    cx: &mut Context<'_>,
) -> Result<Vec<String>, Refusal> {
    let credentials = cx.credentials.ok_or_else(|| Refusal::credentials("tls"))?;
    if issuer.kind == IssuerKind::Auto {
        let consequence = "Envoy does not respond to ACME challenges; they must still reach a \
                           Skein node for certificates to be issued and renewed";
        let at = Place::new(Kind::Listener, &listener.name);
        cx.differs(at.field("tls"), consequence);
    }
    let hosts = listener.router().map(|router| router.virtual_hosts());
    let mut names = Vec::new();
    for authority in hosts.iter().flatten().flat_map(|host| host.domains()) {
        let host = match &authority.domain {
            Domain::Exact(host) => host.trim_matches(['[', ']']).into(),
            Domain::Suffix(suffix) => format!("*{suffix}").into(),
            Domain::Prefix(_) | Domain::Any => continue,
        };
        let issuer = issuer.id.clone();
        let id = CertificateId { issuer, host };
        if let Some(pair) = credentials.managed_certificate(&id) {
            let name = format!("managed:{}:{}", id.issuer, id.host);
            let certificates = &mut cx.collected.certificates;
            certificates.insert(name.clone(), Certificate::Managed(pair));
            names.push(name);
        }
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// CA certificates are public, so they need no secret.
fn ca(source: &CaSource) -> Value {
    match source {
        CaSource::File(path) => json!({"filename": path}),
        CaSource::Secret {
            name: _,
            trusted_ca,
        } => json!({"inline_string": trusted_ca.to_string()}),
    }
}

fn ca_or_system(source: Option<&CaSource>, at: &Place, cx: &mut Context<'_>) -> Value {
    source.map(ca).unwrap_or_else(|| {
        let consequence = format!(
            "Envoy reads the system's CAs from {SYSTEM_CA_FILE}; if they are elsewhere, set \
             `trusted_ca`"
        );
        cx.differs(at.clone(), &consequence);
        json!({"filename": SYSTEM_CA_FILE})
    })
}

fn name_matchers(names: &[Box<str>]) -> Value {
    let matcher = |name: &str| match (name.parse::<IpAddr>(), name.strip_suffix('*')) {
        (Ok(ip), _) => json!({"san_type": "IP_ADDRESS", "matcher": {"exact": ip.to_string()}}),
        (_, Some(prefix)) => json!({"san_type": "URI", "matcher": {"prefix": prefix}}),
        _ if name.contains("://") => json!({"san_type": "URI", "matcher": {"exact": name}}),
        _ => json!({"san_type": "DNS", "matcher": {"exact": name}}),
    };
    names.iter().map(|name| matcher(name)).collect()
}
