//! The properties of the machine and of a TLS connection, as access logs and header values show them.

use std::borrow::Cow;
use std::sync::LazyLock;

use proxy_config::access_log::{CertificateField, TlsProperty};
use tls::{Negotiated, PeerIdentity};

pub(crate) static HOSTNAME: LazyLock<String> = LazyLock::new(|| {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
});

pub(crate) fn tls_property(tls: &Negotiated, property: TlsProperty) -> Option<&str> {
    match property {
        TlsProperty::ServerName => tls.server_name.as_deref(),
        TlsProperty::Version => Some(tls.version),
        TlsProperty::Cipher => Some(tls.cipher),
    }
}

/// Alternative names pass through `escape`, and are joined by commas.
pub(crate) fn certificate_field<'a>(
    identity: &'a PeerIdentity,
    field: CertificateField,
    escape: fn(&'a str) -> Cow<'a, str>,
) -> Option<Cow<'a, str>> {
    let list = |names: &'a [String]| {
        let names = names.iter().map(|name| escape(name));
        names.reduce(|list, name| list + "," + name)
    };
    Some(match field {
        CertificateField::Subject => identity.subject.as_deref()?.into(),
        CertificateField::UriSans => list(&identity.uri_sans)?,
        CertificateField::DnsSans => list(&identity.dns_sans)?,
        CertificateField::Fingerprint => identity.fingerprint.as_str().into(),
        CertificateField::Sha1Fingerprint => identity.sha1_fingerprint().into(),
        CertificateField::Issuer => identity.issuer()?.into(),
        CertificateField::Serial => identity.serial()?.into(),
        CertificateField::Pem => identity.url_encoded_pem().into(),
    })
}
