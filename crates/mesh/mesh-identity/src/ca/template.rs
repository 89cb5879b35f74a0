//! The contents of the CA's certificates, which follow the X.509-SVID specification.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use model::{Host, NodeName};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, SanType, SerialNumber,
};
use time::OffsetDateTime;
use tls::service::Holder;

use crate::ca::CaError;
use crate::certificate::{BACKDATE_SECONDS, Certificate};
use crate::id::{SpiffeId, TrustDomain};
use crate::key::{KeyPair, PublicKey};

const ROOT_TTL_SECONDS: u64 = 10 * 365 * 24 * 3600;

/// The contents of a node's or a login's certificate.
pub(super) struct Leaf<'a> {
    pub(super) id: SpiffeId,
    pub(super) public_key: &'a PublicKey,
    pub(super) name: Option<&'a NodeName>,
    pub(super) hosts: &'a [String],
    pub(super) ttl_seconds: u64,
}

/// The contents of a service's certificate.
pub(super) struct ServiceLeaf<'a> {
    pub(super) uri: String,
    pub(super) holder: &'a Holder,
    pub(super) public_key: &'a PublicKey,
    pub(super) ttl_seconds: u64,
}

/// Signs a root's certificate: with its own key, or with its predecessor's to cross-sign it.
pub(super) fn sign_root(
    trust_domain: &TrustDomain,
    root: &PublicKey,
    signer: &KeyPair,
    now: u64,
) -> Result<Certificate, CaError> {
    let mut params = common_params(now, ROOT_TTL_SECONDS)?;
    params.distinguished_name = root_name(root);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![uri(format!("spiffe://{trust_domain}"))?];
    sign(&params, root, signer)
}

pub(super) fn sign_leaf(leaf: &Leaf<'_>, root: &KeyPair, now: u64) -> Result<Certificate, CaError> {
    let mut params = leaf_params(leaf.id.to_string(), now, leaf.ttl_seconds)?;
    // There is no Common Name, which etcd's authentication would take for a user name.
    let mut name = organization();
    name.push(DnType::OrganizationalUnitName, leaf.id.role.as_str());
    params.distinguished_name = name;
    if leaf.id.role.is_node() {
        params.subject_alt_names.extend(host_names(leaf)?);
    }
    sign(&params, leaf.public_key, root)
}

/// It has no host names, so that no client takes a service for one of the node's own ports.
pub(super) fn sign_service(
    leaf: ServiceLeaf<'_>,
    root: &KeyPair,
    now: u64,
) -> Result<Certificate, CaError> {
    let mut params = leaf_params(leaf.uri, now, leaf.ttl_seconds)?;
    params.distinguished_name = leaf.holder.subject();
    sign(&params, leaf.public_key, root)
}

fn leaf_params(id: String, now: u64, ttl_seconds: u64) -> Result<CertificateParams, CaError> {
    let mut params = common_params(now, ttl_seconds)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.subject_alt_names = vec![uri(id)?];
    Ok(params)
}

fn common_params(now: u64, ttl_seconds: u64) -> Result<CertificateParams, CaError> {
    let date = |seconds: u64| {
        OffsetDateTime::from_unix_timestamp(seconds.cast_signed()).map_err(signing_error)
    };
    let mut params = CertificateParams::default();
    params.not_before = date(now.saturating_sub(BACKDATE_SECONDS))?;
    params.not_after = date(now.saturating_add(ttl_seconds))?;
    // rcgen would derive the serial number from the key, which a renewal does not change.
    params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn organization() -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "Skein");
    name
}

/// A root's name depends only on its key, so signing needs nothing but the key.
fn root_name(key: &PublicKey) -> DistinguishedName {
    let mut name = organization();
    name.push(
        DnType::CommonName,
        format!("Skein mesh CA {:.16}", key.fingerprint()),
    );
    name
}

fn uri(text: String) -> Result<SanType, CaError> {
    text.try_into().map(SanType::URI).map_err(signing_error)
}

fn host_names(leaf: &Leaf<'_>) -> Result<Vec<SanType>, CaError> {
    let mut hosts = BTreeSet::from([
        Host::Name("localhost".into()),
        Host::Ip(Ipv4Addr::LOCALHOST.into()),
        Host::Ip(Ipv6Addr::LOCALHOST.into()),
    ]);
    // A node's name need not be a host name, and one such as `10.0.0.1` claims no address.
    let name = leaf.name.and_then(|name| name.as_str().parse().ok());
    hosts.extend(name.filter(|host| matches!(host, Host::Name(_))));
    for host in leaf.hosts {
        hosts.insert(host.parse().map_err(|_| CaError::Host(host.clone()))?);
    }
    let to_name = |host| match host {
        Host::Ip(address) => Ok(SanType::IpAddress(address)),
        Host::Name(name) => {
            let name = name.trim_end_matches('.').try_into();
            name.map(SanType::DnsName).map_err(signing_error)
        }
    };
    hosts.into_iter().map(to_name).collect()
}

fn sign(
    params: &CertificateParams,
    subject: &PublicKey,
    root: &KeyPair,
) -> Result<Certificate, CaError> {
    let mut issuer = CertificateParams::default();
    issuer.distinguished_name = root_name(&root.public_key());
    let signed = params.signed_by(subject, &Issuer::new(issuer, root.signer()));
    Certificate::from_der(signed.map_err(signing_error)?.der()).map_err(signing_error)
}

fn signing_error(error: impl std::error::Error) -> CaError {
    CaError::Signing(error.to_string())
}
