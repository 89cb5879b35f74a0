//! The fields `tls` of listeners and clusters to their compiled shapes, with the Secrets that they name.

use std::sync::Arc;
use std::time::Duration;

use crate::compiled::ResourceName;
use crate::pipeline::assemble::time;
use crate::pipeline::set::ConfigSet;
use crate::policy::tls::compiled::{
    CaSource, CertificateSource, ClientCertificate, ClusterTls, ListenerTls,
};
use crate::policy::upstream_http::UpstreamHttp;
use crate::resource::{
    CertificateSpec, ClientCertificateMode, ClientCertificateSpec, ClusterTlsSpec, Kind,
    ListenerProtocol, ListenerTlsSpec, ResourceId, SecretSpec, Spec, TlsMode,
};
use crate::value::{AlpnName, Name, SubjectName, TrustedCa};

/// Longer than any client on a slow line needs, and shorter than an attacker would like.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// What an http listener speaks, the best first.
const HTTP_ALPN: &[&str] = &["h2", "http/1.1"];
/// Names that old clients and load balancers offer instead of `http/1.1`. nginx accepts the same.
const OLD_HTTP_ALPN: &[&str] = &["http/1.0", "http/0.9"];

/// The Secrets that a resource can name: those of its namespace.
#[derive(Clone, Copy)]
pub(crate) struct Secrets<'a> {
    pub(crate) all: &'a ConfigSet,
    pub(crate) namespace: &'a Arc<str>,
}

impl<'a> Secrets<'a> {
    fn find(&self, name: &Name) -> Option<(ResourceName, &'a SecretSpec)> {
        let id = ResourceId {
            kind: Kind::Secret,
            name: name.within(self.namespace),
        };
        match &self.all.resource(&id)?.spec {
            Spec::Secret(spec) => Some((id.name, spec)),
            _ => None,
        }
    }
}

/// `None` if a Secret is missing.
pub(crate) fn listener(
    spec: &ListenerTlsSpec,
    protocol: ListenerProtocol,
    secrets: Secrets<'_>,
) -> Option<ListenerTls> {
    let spoken = match protocol {
        ListenerProtocol::Http => HTTP_ALPN,
        ListenerProtocol::Tcp | ListenerProtocol::Udp | ListenerProtocol::TlsPassthrough => &[],
    };
    let spoken = spoken.iter().map(|name| Box::from(*name)).collect();
    let mut offered = spec.alpn.as_deref().map_or(spoken, alpn).into_vec();
    if protocol == ListenerProtocol::Http && offered.iter().any(|name| &**name == "http/1.1") {
        offered.extend(OLD_HTTP_ALPN.iter().map(|name| Box::from(*name)));
    }
    let certificates = spec.certificates.iter();
    let client = spec.client_certificate.as_ref();
    Some(ListenerTls {
        is_optional: spec.mode == TlsMode::Optional,
        certificates: certificates
            .map(|one| certificate(one, secrets))
            .collect::<Option<_>>()?,
        strict_sni: spec.strict_sni,
        client: match client {
            Some(spec) => Some(client_certificate(spec, secrets)?),
            None => None,
        },
        minimum_version: spec.minimum_version.unwrap_or_default(),
        alpn: offered.into(),
        handshake_timeout: time(spec.handshake_timeout, HANDSHAKE_TIMEOUT),
    })
}

/// `None` if a Secret is missing.
pub(crate) fn cluster(
    spec: &ClusterTlsSpec,
    http: UpstreamHttp,
    secrets: Secrets<'_>,
) -> Option<ClusterTls> {
    let spoken: &[&str] = match http {
        UpstreamHttp::H1 => &[],
        UpstreamHttp::H2 => &["h2"],
        UpstreamHttp::Auto => HTTP_ALPN,
    };
    let spoken = spoken.iter().map(|name| Box::from(*name)).collect();
    Some(ClusterTls {
        trusted_ca: match &spec.trusted_ca {
            Some(spec) => Some(trusted_ca(spec, secrets)?),
            None => None,
        },
        sni: spec
            .sni
            .as_ref()
            .map(|name| name.to_ascii_lowercase().into()),
        auto_sni: spec.auto_sni,
        subject_alt_names: names(&spec.subject_alt_names),
        pinned_sha256: spec
            .pinned_sha256
            .iter()
            .map(|pin| pin.to_string().into())
            .collect(),
        certificate: match &spec.certificate {
            Some(spec) => Some(certificate(spec, secrets)?),
            None => None,
        },
        minimum_version: spec.minimum_version.unwrap_or_default(),
        alpn: spec.alpn.as_deref().map_or(spoken, alpn),
    })
}

fn certificate(spec: &CertificateSpec, secrets: Secrets<'_>) -> Option<CertificateSource> {
    Some(match spec {
        CertificateSpec::Files(files) => CertificateSource::Files {
            certificate_chain: files.certificate_chain.as_str().into(),
            private_key: files.private_key.as_str().into(),
        },
        CertificateSpec::Secret(name) => {
            let (name, secret) = secrets.find(name)?;
            CertificateSource::Secret {
                name,
                certificate_chain: secret.certificate_chain.clone()?,
                private_key: secret.private_key.clone()?,
            }
        }
    })
}

fn trusted_ca(spec: &TrustedCa, secrets: Secrets<'_>) -> Option<CaSource> {
    Some(match spec {
        TrustedCa::File(path) => CaSource::File(path.as_str().into()),
        TrustedCa::Secret(name) => {
            let (name, secret) = secrets.find(name)?;
            let trusted_ca = secret.trusted_ca.clone()?;
            CaSource::Secret { name, trusted_ca }
        }
    })
}

fn client_certificate(
    spec: &ClientCertificateSpec,
    secrets: Secrets<'_>,
) -> Option<ClientCertificate> {
    Some(ClientCertificate {
        trusted_ca: trusted_ca(&spec.trusted_ca, secrets)?,
        is_optional: spec.mode == ClientCertificateMode::Optional,
        subject_alt_names: names(&spec.subject_alt_names),
        forwarded: spec.x_forwarded_client_cert,
    })
}

fn names(spec: &[SubjectName]) -> Box<[Box<str>]> {
    spec.iter().map(|name| name.as_str().into()).collect()
}

fn alpn(spec: &[AlpnName]) -> Box<[Box<str>]> {
    spec.iter().map(|name| name.as_str().into()).collect()
}
