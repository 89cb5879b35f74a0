//! The subject of a certificate: its distinguished name as text, and its Common Name.
//!
//! A subject is returned whole or not at all, because callers authorize by it.

use std::fmt::Write as _;

use data_encoding::HEXUPPER;
use x509_parser::asn1_rs::{Any, Class, FromDer, Oid, Tag};

use crate::x509::certificate::{elements, parse};

const COMMON_NAME: &str = "2.5.4.3";

/// Attribute types that have a short name, spelled as OpenSSL (and therefore Envoy) prints them.
const SHORT_NAMES: &[(&str, &str)] = &[
    (COMMON_NAME, "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.41", "name"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.44", "generationQualifier"),
    ("2.5.4.46", "dnQualifier"),
    ("2.5.4.65", "pseudonym"),
    ("2.5.4.72", "role"),
    ("2.5.4.97", "organizationIdentifier"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// The subject in the form of RFC 4514, in printable ASCII. `None` if it is malformed.
pub(crate) fn distinguished_name(certificate: &[u8]) -> Option<String> {
    format_name(parse(certificate)?.subject().as_raw())
}

/// The issuer, in the same form.
pub(crate) fn issuer_name(certificate: &[u8]) -> Option<String> {
    format_name(parse(certificate)?.issuer().as_raw())
}

/// The Common Name, unless it is missing, empty or not text. Of several it is the last, as in Go's
/// `crypto/x509` and therefore in etcd.
pub(crate) fn common_name(certificate: &[u8]) -> Option<String> {
    let certificate = parse(certificate)?;
    let name = relative_names(certificate.subject().as_raw())?;
    let mut attributes = name.iter().flatten();
    let last = attributes.rfind(|attribute| attribute.oid == COMMON_NAME)?;
    last.text().filter(|text| !text.is_empty())
}

/// One attribute of a name.
struct Attribute<'a> {
    /// Its type, in dotted form.
    oid: String,
    /// Its value in DER, with tag and length.
    value: &'a [u8],
}

fn format_name(der: &[u8]) -> Option<String> {
    let format_set = |set: &Vec<Attribute<'_>>| {
        let attributes: Vec<_> = set.iter().rev().map(Attribute::format).collect();
        attributes.join("+")
    };
    let sets: Vec<_> = relative_names(der)?.iter().rev().map(format_set).collect();
    Some(sets.join(","))
}

/// The attributes of a name, grouped by relative distinguished name. The iterators of `X509Name`
/// are not used, because they stop at a malformed attribute without reporting it.
fn relative_names(der: &[u8]) -> Option<Vec<Vec<Attribute<'_>>>> {
    let (_, name) = Any::from_der(der).ok()?;
    let sets = elements(name.data)?.into_iter();
    sets.map(|set| {
        let attributes = elements(set.data).filter(|all| set.tag() == Tag::Set && !all.is_empty());
        attributes?.iter().map(Attribute::parse).collect()
    })
    .collect()
}

impl<'a> Attribute<'a> {
    fn parse(sequence: &Any<'a>) -> Option<Self> {
        let (value, oid) = Oid::from_der(sequence.data).ok()?;
        let is_pair = sequence.tag() == Tag::Sequence && elements(value)?.len() == 1;
        (is_pair && !oid.as_bytes().is_empty()).then(|| Self {
            oid: oid.to_id_string(),
            value,
        })
    }

    /// `TYPE=value`. An unknown type, or a value that is not text, is written in hexadecimal
    /// (RFC 4514, 2.4).
    fn format(&self) -> String {
        let known = SHORT_NAMES.iter().find(|(oid, _)| *oid == self.oid);
        if let (Some((_, name)), Some(text)) = (known, self.text()) {
            return format!("{name}={}", escape(&text));
        }
        let name = known.map_or(self.oid.as_str(), |(_, name)| name);
        format!("{name}=#{}", HEXUPPER.encode(self.value))
    }

    fn text(&self) -> Option<String> {
        let (_, value) = Any::from_der(self.value).ok()?;
        if value.class() != Class::Universal || value.header.is_constructed() {
            return None;
        }
        let utf8 = || std::str::from_utf8(value.data).ok().map(str::to_owned);
        match value.tag() {
            Tag::Utf8String
            | Tag::PrintableString
            | Tag::Ia5String
            | Tag::NumericString
            | Tag::VisibleString => utf8(),
            // In practice this type holds UTF-8 or Latin-1.
            Tag::T61String => {
                utf8().or_else(|| Some(value.data.iter().copied().map(char::from).collect()))
            }
            Tag::BmpString => {
                let (units, rest) = value.data.as_chunks();
                let units = units.iter().copied().map(u16::from_be_bytes);
                let text = char::decode_utf16(units).collect::<Result<String, _>>();
                text.ok().filter(|_| rest.is_empty())
            }
            Tag::UniversalString => {
                let (units, rest) = value.data.as_chunks();
                let units = units.iter().copied().map(u32::from_be_bytes);
                let text = units.map(char::from_u32).collect::<Option<String>>();
                text.filter(|_| rest.is_empty())
            }
            _ => None,
        }
    }
}

/// Escapes a value as in RFC 4514, 2.4, and also every byte that is not printable ASCII.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (index, byte) in text.bytes().enumerate() {
        let is_special = match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' | b'=' => true,
            b'#' => index == 0,
            b' ' => index == 0 || index + 1 == text.len(),
            _ => false,
        };
        match byte {
            _ if is_special => escaped.extend(['\\', char::from(byte)]),
            b' '..=b'~' => escaped.push(char::from(byte)),
            _ => {
                let _ = write!(escaped, "\\{byte:02X}");
            }
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::*;

    fn certificate(attributes: Vec<(DnType, DnValue)>) -> Vec<u8> {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        for (kind, value) in attributes {
            parameters.distinguished_name.push(kind, value);
        }
        let key = KeyPair::generate().unwrap();
        parameters.self_signed(&key).unwrap().der().to_vec()
    }

    fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(contents.len()).unwrap()], contents].concat()
    }

    /// An attribute of the type 2.5.4.`kind`.
    fn attribute(kind: u8, tag: u8, value: &[u8]) -> Vec<u8> {
        let oid = element(0x06, &[0x55, 4, kind]);
        element(0x30, &[oid, element(tag, value)].concat())
    }

    fn name(sets: &[Vec<u8>]) -> Option<String> {
        let sets: Vec<_> = sets.iter().map(|set| element(0x31, set)).collect();
        format_name(&element(0x30, &sets.concat()))
    }

    #[test]
    fn no_attribute_is_omitted() {
        let custom = |oid: &[u64]| DnType::CustomDnType(oid.to_vec());
        let bmp = DnValue::BmpString("Zoë".try_into().unwrap());
        let universal = DnValue::UniversalString("é".try_into().unwrap());
        let der = certificate(vec![
            (custom(&[1, 3, 6, 1, 4, 1, 99_999, 1]), "ab".into()),
            (custom(&[2, 5, 4, 12]), "admin".into()),
            (DnType::OrganizationName, universal),
            (DnType::CommonName, bmp),
        ]);
        assert_eq!(
            distinguished_name(&der).unwrap(),
            r"CN=Zo\C3\AB,O=\C3\A9,title=admin,1.3.6.1.4.1.99999.1=#0C026162"
        );
        assert_eq!(common_name(&der).unwrap(), "Zoë");
    }

    #[test]
    fn different_names_have_different_texts() {
        let (cn, o) = (attribute(3, 0x0c, b"a"), attribute(10, 0x13, b"b"));
        assert_eq!(name(&[o.clone(), cn.clone()]).unwrap(), "CN=a,O=b");
        assert_eq!(name(&[[o, cn].concat()]).unwrap(), "CN=a+O=b");
        for (tag, value, expected) in [
            (0x0c, &b"\xff"[..], "CN=#0C01FF"),
            (0x0c, b"#0C01FF", r"CN=\#0C01FF"),
            (0x0c, b" a b ", r"CN=\ a b\ "),
            (0x14, b"\xe9", r"CN=\C3\A9"),
            (0x1e, b"\0a\0", "CN=#1E03006100"),
            (0x8c, b"a", "CN=#8C0161"),
        ] {
            assert_eq!(name(&[attribute(3, tag, value)]).unwrap(), expected);
        }
    }

    #[test]
    fn a_subject_with_a_malformed_attribute_is_withheld() {
        let good = attribute(3, 0x0c, b"root");
        let without_value = element(0x30, &element(0x06, &[0x55, 4, 10]));
        for bad in [without_value, vec![0x30, 9], Vec::new()] {
            assert_eq!(name(&[good.clone(), bad]), None);
        }
    }

    #[test]
    fn the_common_name_is_the_last_one_and_never_empty() {
        let second = DnType::CustomDnType(vec![2, 5, 4, 3]);
        let two = vec![(DnType::CommonName, "a".into()), (second, " B".into())];
        assert_eq!(common_name(&certificate(two)).unwrap(), " B");
        for attribute in [
            (DnType::CommonName, "".into()),
            (DnType::OrganizationName, "root".into()),
        ] {
            assert_eq!(common_name(&certificate(vec![attribute])), None);
        }
    }

    proptest! {
        #[test]
        fn any_attribute_becomes_printable_ascii(
            oid in proptest::collection::vec(any::<u8>(), 0..24),
            tag in 0_u8..31,
            value in proptest::collection::vec(any::<u8>(), 0..24),
        ) {
            let unknown = element(0x30, &[element(0x06, &oid), element(tag, &value)].concat());
            for attribute in [unknown, attribute(3, tag, &value)] {
                let text = name(&[attribute]).unwrap_or_default();
                prop_assert!(text.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{text:?}");
            }
        }
    }
}
