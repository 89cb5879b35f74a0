//! The node that a service certificate was issued to, as its subject records it.
//!
//! With this, a peer can check a removal or a changed `nodes` selector without asking a server.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rcgen::{DistinguishedName, DnType};

use crate::x509::certificate::parse;

/// `uid` (RFC 4519): the node's identity id, in hexadecimal.
const ID: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 1];
/// `host` (RFC 4524): the node's name.
const NAME: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 9];
/// `info` (RFC 4524): the node's labels, as in a URL's query. Absent if it has none.
const LABELS: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 4];
/// `documentVersion` (RFC 4524): the config revision.
const REVISION: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 13];

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The node that holds the key of a service certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holder {
    /// The id of the node's identity.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The node's labels, as the issuer knew them.
    pub labels: BTreeMap<String, String>,
    /// The revision of the config that permitted the node to run the service.
    pub config_revision: u64,
}

impl Holder {
    /// The subject of its certificates. There is no Common Name, which etcd's authentication would
    /// take for a user name.
    pub fn subject(&self) -> DistinguishedName {
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, "Skein");
        subject.push(DnType::OrganizationalUnitName, "service");
        let mut push = |oid, value: String| subject.push(DnType::from_oid(oid), value);
        push(ID, format!("{:016x}", self.id));
        push(NAME, self.name.clone());
        push(REVISION, self.config_revision.to_string());
        if !self.labels.is_empty() {
            let escape = |text| utf8_percent_encode(text, ESCAPED);
            let labels = self.labels.iter();
            let pairs = labels.map(|(key, value)| format!("{}={}", escape(key), escape(value)));
            push(LABELS, pairs.collect::<Vec<_>>().join("&"));
        }
        subject
    }

    /// Reads the subject of a certificate in DER, without verifying it.
    pub fn of(certificate: &[u8]) -> Option<Self> {
        let certificate = parse(certificate)?;
        let value = |oid: &[u64]| {
            let mut attributes = certificate.subject().iter_attributes();
            let found = attributes.find(|attribute| {
                let arcs = attribute.attr_type().iter();
                arcs.is_some_and(|arcs| arcs.eq(oid.iter().copied()))
            });
            found?.as_str().ok()
        };
        let unescape = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let pairs = value(LABELS).unwrap_or_default().split_terminator('&');
        let labels = pairs.map(|pair| {
            let (key, value) = pair.split_once('=')?;
            unescape(key).zip(unescape(value))
        });
        Some(Self {
            id: u64::from_str_radix(value(ID)?, 16).ok()?,
            name: value(NAME)?.to_owned(),
            labels: labels.collect::<Option<_>>()?,
            config_revision: value(REVISION)?.parse().ok()?,
        })
    }
}
