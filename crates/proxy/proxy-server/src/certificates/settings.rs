//! Translates the TLS config of listeners and clusters into settings for the `tls` crate.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

use proxy_config::compiled::{
    CaSource, CertificateSource, ClusterTls, Listener, ListenerTls, ResourceName, TlsVersion,
};
use proxy_secrets::PrivateKeys;
use tls::{
    ClientAuth, ClientSettings, LoadError, PemSource, ServerContext, ServerSettings, Version,
};

/// A listener with its loaded certificates.
#[derive(Debug, Clone)]
pub(crate) struct TlsServer {
    pub(crate) listener: Arc<Listener>,
    pub(crate) context: Arc<ServerContext>,
}

/// Resolves a listener's TLS config. It decrypts the private keys that `previous` does not have.
pub(crate) fn acceptor_settings(
    tls: &ListenerTls,
    keys: &dyn PrivateKeys,
    previous: Option<&TlsServer>,
) -> Result<ServerSettings, LoadError> {
    let opened = previous.into_iter().flat_map(|previous| {
        let sources = previous.listener.tls.iter().flat_map(|it| &it.certificates);
        sources.zip(&previous.context.settings().certificates)
    });
    let opened = Vec::from_iter(opened);
    // Most certificates keep their positions.
    let by_name = LazyCell::new(|| {
        HashMap::<_, _>::from_iter(opened.iter().map(|it| (secret_name(it.0), it)))
    });
    let certificates = tls.certificates.iter().enumerate().map(|(index, source)| {
        let name = secret_name(source);
        let earlier = opened.get(index).filter(|it| secret_name(it.0) == name);
        match earlier.or_else(|| by_name.get(&name).copied()) {
            Some(&(known, pair)) if known == source => Ok(pair.clone()),
            _ => certificate_and_key(source, keys),
        }
    });
    Ok(ServerSettings {
        certificates: certificates.collect::<Result<_, _>>()?,
        tickets: None,
        require_sni_match: tls.strict_sni,
        client_auth: tls.client.as_ref().map(|client| ClientAuth {
            ca: trusted_ca(&client.trusted_ca),
            optional: client.is_optional,
            names: client.subject_alt_names.to_vec(),
        }),
        min_version: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

/// Resolves a cluster's TLS config, decrypting its private key.
pub(crate) fn connector_settings(
    tls: &ClusterTls,
    keys: &dyn PrivateKeys,
) -> Result<ClientSettings, LoadError> {
    let identity = tls
        .certificate
        .as_ref()
        .map(|source| certificate_and_key(source, keys));
    Ok(ClientSettings {
        ca: tls.trusted_ca.as_ref().map(trusted_ca),
        names: tls.subject_alt_names.to_vec(),
        pinned_sha256: tls.pinned_sha256.to_vec(),
        identity: identity.transpose()?,
        min_version: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

fn secret_name(source: &CertificateSource) -> Option<&ResourceName> {
    match source {
        CertificateSource::Secret { name, .. } => Some(name),
        CertificateSource::Files { .. } => None,
    }
}

fn certificate_and_key(
    source: &CertificateSource,
    keys: &dyn PrivateKeys,
) -> Result<(PemSource, PemSource), LoadError> {
    Ok(match source {
        CertificateSource::Files {
            certificate_chain,
            private_key,
        } => (
            PemSource::new("certificate_chain", &**certificate_chain),
            PemSource::new("private_key", &**private_key),
        ),
        CertificateSource::Secret {
            name,
            certificate_chain,
            private_key,
        } => {
            let resource = format!("Secret/{name}");
            let chain = certificate_chain.text().clone();
            let key = keys.open(name, private_key)?;
            (
                PemSource::inline("certificate_chain", &resource, chain),
                PemSource::inline("private_key", &resource, key),
            )
        }
    })
}

fn trusted_ca(source: &CaSource) -> PemSource {
    match source {
        CaSource::File(path) => PemSource::new("trusted_ca", &**path),
        CaSource::Secret { name, trusted_ca } => {
            let text = trusted_ca.clone();
            PemSource::inline("trusted_ca", &format!("Secret/{name}"), text)
        }
    }
}

fn version(minimum: TlsVersion) -> Version {
    match minimum {
        TlsVersion::V12 => Version::V12,
        TlsVersion::V13 => Version::V13,
    }
}
