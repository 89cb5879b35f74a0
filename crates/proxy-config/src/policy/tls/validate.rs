//! The rules for TLS.

use crate::compiled::ForwardedClientCert;
use crate::resource::{
    ClientCertificateMode, ClusterTlsSpec, ListenerProtocol, ListenerTlsSpec, TlsMode,
};
use crate::validation::Findings;
use crate::value::is_host_name;

/// So many certificates can be at one listener, and so many names may be asked for.
const CERTIFICATES_MAX: usize = 1024;
const NAMES_MAX: usize = 64;
/// The most certificates that one cluster may pin.
const PINS_MAX: usize = 1024;

pub(crate) fn check_listener(
    spec: &ListenerTlsSpec,
    protocol: ListenerProtocol,
    findings: &mut Findings,
) {
    let count = spec.certificates.len();
    findings.refuse_if(count == 0, "tls.certificates", || {
        "there is no certificate; give at least one".into()
    });
    findings.refuse_if(count > CERTIFICATES_MAX, "tls.certificates", || {
        format!("there are more than {CERTIFICATES_MAX}; use several listeners, or wildcards")
    });
    let shown = spec.certificates.iter().map(ToString::to_string);
    findings.refuse_repeats("tls.certificates", shown);
    findings.refuse_zero_time("tls.handshake_timeout", spec.handshake_timeout);
    let client = spec.client_certificate.as_ref();
    let is_required = client.is_some_and(|client| client.mode == ClientCertificateMode::Required);
    let is_passed_by = is_required && spec.mode == TlsMode::Optional;
    findings.refuse_if(is_passed_by, "tls.client_certificate", || {
        "who comes without TLS shows no certificate, and `mode: optional` lets it in; leave that out, or \
         take certificates with `client_certificate: { mode: optional }`"
            .into()
    });
    if let Some(client) = &spec.client_certificate {
        let path = "tls.client_certificate.subject_alt_names";
        refuse_many(path, client.subject_alt_names.len(), findings);
        let is_told = client.x_forwarded_client_cert != ForwardedClientCert::default();
        let path = "tls.client_certificate.x_forwarded_client_cert";
        findings.refuse_if(is_told && protocol != ListenerProtocol::Http, path, || {
            "only requests of http have headers; leave it out".into()
        });
    }
    let alpn = spec.alpn.as_deref().unwrap_or_default();
    findings.refuse_repeats("tls.alpn", alpn);
    if protocol == ListenerProtocol::Http {
        for (index, name) in alpn.iter().enumerate() {
            let is_http = matches!(name.as_str(), "h2" | "http/1.1");
            findings.refuse_if(!is_http, format!("tls.alpn[{index}]"), || {
                format!(
                    "an http listener does not speak `{name}`; leave `alpn` out, or give h2 or http/1.1, which includes http/1.0"
                )
            });
        }
    }
}

pub(crate) fn check_cluster(spec: &ClusterTlsSpec, findings: &mut Findings) {
    let bad = spec.sni.as_ref().filter(|name| !is_host_name(name));
    findings.refuse_if(bad.is_some(), "tls.sni", || {
        "not the name of a host; give one such as api.example.com, without a port, or leave it out to \
         check for the endpoint's address"
            .into()
    });
    findings.refuse_if(spec.auto_sni && spec.sni.is_some(), "tls.sni", || {
        "with `auto_sni` each request says the name; keep one of them".into()
    });
    refuse_many(
        "tls.subject_alt_names",
        spec.subject_alt_names.len(),
        findings,
    );
    findings.refuse_repeats("tls.alpn", spec.alpn.as_deref().unwrap_or_default());
    check_pins(spec, findings);
}

fn check_pins(spec: &ClusterTlsSpec, findings: &mut Findings) {
    let (path, pins) = ("tls.pinned_sha256", &spec.pinned_sha256);
    findings.refuse_repeats(path, pins);
    findings.refuse_if(pins.len() > PINS_MAX, path, || {
        format!("there are more than {PINS_MAX} fingerprints; use `trusted_ca` instead")
    });
    for (field, is_set) in [
        ("trusted_ca", spec.trusted_ca.is_some()),
        ("subject_alt_names", !spec.subject_alt_names.is_empty()),
    ] {
        findings.refuse_if(is_set && !pins.is_empty(), path, || {
            format!("`{field}` has no effect on pinned certificates; remove one of the two")
        });
    }
}

fn refuse_many(path: &str, count: usize, findings: &mut Findings) {
    findings.refuse_if(count > NAMES_MAX, path, || {
        format!("there are more than {NAMES_MAX} names; a URI may end with `*`")
    });
}
