//! PEM values: public certificates and secret private keys.
//!
//! Ensures that no private key is stored in a readable field. Whether a certificate is usable is
//! checked by the node. No error quotes the input, which may be a key.

pub(crate) mod blocks;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use super::interner::{Interned, Interner};
use super::{ValueError, text_form};
use blocks::{Block, blocks};

/// The prefix of a sealed private key.
pub(super) const SEALED: &str = "sealed:";
/// What diffs and the history show in place of a key.
pub(super) const REDACTED: &str = "(not shown)";
/// The number of hexadecimal digits in a data key id.
const KEY_ID_DIGITS: usize = 16;

const CERTIFICATE: &str = "CERTIFICATE";
/// A certificate that may be followed by OpenSSL's trust settings (`openssl x509 -trustout`).
const TRUSTED: &str = "TRUSTED CERTIFICATE";
/// Every label of a certificate. All are stored as the first, which is the only one that 0.1 reads.
pub(crate) const CERTIFICATES: [&str; 4] = [
    CERTIFICATE,
    "X509 CERTIFICATE",
    "X.509 CERTIFICATE",
    TRUSTED,
];

/// The DNS names of each chain, once they have been read.
static CHAINS: Interner<str, OnceLock<Vec<String>>> = Interner::new();

/// PEM certificates, without any text between the blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificatePem(Interned<str, OnceLock<Vec<String>>>);

impl CertificatePem {
    /// The text.
    pub fn text(&self) -> &Arc<str> {
        self.0.key()
    }

    /// The names that `read` finds in the text. They are kept while any config has this chain.
    pub(crate) fn dns_names(&self, read: impl FnOnce(&str) -> Vec<String>) -> &[String] {
        self.0.get_or_init(|| read(self.text()))
    }
}

impl Hash for CertificatePem {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text().hash(state);
    }
}

impl fmt::Display for CertificatePem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl FromStr for CertificatePem {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let blocks = blocks(text)?;
        if blocks.iter().any(is_private_key) {
            let text = "it contains a private key, and this field is not secret; move the key to \
                 `private_key`";
            return Err(ValueError(text.into()));
        }
        blocks.iter().try_for_each(check_label)?;
        let certificates = blocks.into_iter().filter(is_certificate);
        let kept: String = certificates
            .map(plain_certificate)
            .collect::<Result<_, _>>()?;
        if kept.is_empty() {
            let text = "it contains no PEM certificate; provide one that starts with -----BEGIN \
                 CERTIFICATE-----";
            return Err(ValueError(text.into()));
        }
        let chain = CHAINS.get_or_compile(kept.as_str(), || Ok(OnceLock::new()));
        chain.map(Self)
    }
}

text_form!(
    CertificatePem,
    "Certificates in PEM.",
    "-----BEGIN CERTIFICATE-----"
);

/// A private key: in PEM as the user provides it, or sealed as the store holds it. `Debug` prints
/// neither.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PrivateKey(Form);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Form {
    Pem(Arc<str>),
    Sealed(Arc<str>),
    /// A key exists, but is not shown.
    Redacted,
}

impl PrivateKey {
    /// The key in PEM, unless it is sealed.
    pub fn pem(&self) -> Option<&Arc<str>> {
        match &self.0 {
            Form::Pem(text) => Some(text),
            Form::Sealed(_) | Form::Redacted => None,
        }
    }

    /// The id of the data key and the base64 ciphertext, if the key is sealed.
    pub fn sealed(&self) -> Option<(&str, &str)> {
        match &self.0 {
            Form::Sealed(text) => text.strip_prefix(SEALED)?.split_once(':'),
            Form::Pem(_) | Form::Redacted => None,
        }
    }

    /// Builds a sealed key from the data key's id and the base64 ciphertext.
    ///
    /// # Errors
    /// Either is malformed.
    pub fn from_sealed(key_id: &str, base64: &str) -> Result<Self, ValueError> {
        format!("{SEALED}{key_id}:{base64}").parse()
    }

    /// The key for display: an unsealed key is redacted.
    pub(crate) fn redacted(&self) -> Self {
        match &self.0 {
            Form::Pem(_) => Self(Form::Redacted),
            Form::Sealed(_) | Form::Redacted => self.clone(),
        }
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sealed() {
            Some((key_id, _)) => write!(f, "PrivateKey(sealed under {key_id})"),
            None => f.write_str("PrivateKey"),
        }
    }
}

impl FromStr for PrivateKey {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let error = |text: &str| Err(ValueError(text.into()));
        if let Some(sealed) = text.trim().strip_prefix(SEALED) {
            let is_sealed = sealed.split_once(':').is_some_and(|(id, base64)| {
                id.len() == KEY_ID_DIGITS
                    && id.bytes().all(|byte| byte.is_ascii_hexdigit())
                    && !base64.is_empty()
                    && is_base64(base64)
            });
            return match is_sealed {
                true => Ok(Self(Form::Sealed(text.trim().into()))),
                false => {
                    error("the sealed key is malformed; copy all of it, or provide the key in PEM")
                }
            };
        }
        if text == REDACTED {
            return error(
                "the key was left out of this output; take the Secret from `skein config get`, or \
                 provide the key in PEM",
            );
        }
        let blocks = blocks(text)?;
        blocks.iter().try_for_each(check_label)?;
        let mut keys = blocks.iter().filter(|block| is_private_key(block));
        match (keys.next(), keys.next()) {
            (Some(key), _) if key.is_encrypted => error(
                "the key is encrypted with a passphrase, which is not supported; remove the \
                 passphrase with `openssl pkey -in FILE`",
            ),
            (Some(key), None) => Ok(Self(Form::Pem(key.to_string().into()))),
            (Some(_), Some(_)) => error("it contains several private keys; keep one"),
            (None, _) => error(
                "it contains no PEM private key; provide one that starts with -----BEGIN PRIVATE \
                 KEY-----",
            ),
        }
    }
}

impl serde::Serialize for PrivateKey {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Form::Pem(text) | Form::Sealed(text) => out.serialize_str(text),
            Form::Redacted => out.serialize_str(REDACTED),
        }
    }
}

impl<'de> serde::Deserialize<'de> for PrivateKey {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl schemars::JsonSchema for PrivateKey {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "PrivateKey".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": "string",
            "description": "A private key in PEM, or in its sealed form.",
            "pattern": "PRIVATE KEY-----|^sealed:",
        })
    }
}

fn is_private_key(block: &Block) -> bool {
    block.label.ends_with("PRIVATE KEY")
}

fn is_certificate(block: &Block) -> bool {
    CERTIFICATES.contains(&block.label.as_str())
}

/// Refuses a block that would have no effect. The parameters that OpenSSL writes beside a key add
/// nothing to it, so they pass.
fn check_label(block: &Block) -> Result<(), ValueError> {
    let label = block.label.as_str();
    if is_certificate(block) || is_private_key(block) || label.ends_with(" PARAMETERS") {
        return Ok(());
    }
    let remedy = match label {
        "PKCS7" => "convert it with `openssl pkcs7 -print_certs -in FILE`",
        "X509 CRL" => "remove it: revocation lists are not checked",
        _ => "remove it: only certificates and private keys are used",
    };
    Err(ValueError(format!(
        "it has a {label} block, which cannot be used; {remedy}"
    )))
}

/// A certificate under the usual label. Trust settings are refused: dropping them could make a CA
/// trusted for more than its owner allowed.
fn plain_certificate(mut block: Block) -> Result<String, ValueError> {
    // The length of the outermost DER element (X.690, 8.1.3).
    let certificate_bytes = match block.der[..] {
        [0x30, 0x81, length, ..] => 3 + usize::from(length),
        [0x30, 0x82, high, low, ..] => 4 + usize::from(u16::from_be_bytes([high, low])),
        _ => 0,
    };
    if block.label == TRUSTED && block.der.len() != certificate_bytes {
        let text = "a TRUSTED CERTIFICATE block has trust settings, which a Secret cannot hold; \
                    remove them with `openssl x509 -in FILE`";
        return Err(ValueError(text.into()));
    }
    block.label = CERTIFICATE.to_owned();
    Ok(block.to_string())
}

fn is_base64(text: &str) -> bool {
    let known = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    text.bytes().all(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n";

    #[test]
    fn the_names_of_a_chain_are_read_once_while_it_is_in_use() {
        let text = pem::encode(&pem::Pem::new("CERTIFICATE", b"only in this test"));
        let parse = || text.parse::<CertificatePem>().unwrap();
        let first = parse();
        assert_eq!(first.dns_names(|_| vec!["a".to_owned()]), ["a"]);
        assert_eq!(parse().dns_names(|_| Vec::new()), ["a"]);
        drop(first);
        assert!(parse().dns_names(|_| Vec::new()).is_empty());
    }

    #[test]
    fn a_certificate_field_keeps_only_certificates() {
        let noisy = format!("Bag Attributes\n  {CERTIFICATE}\nsubject=x\n\r\n{CERTIFICATE}");
        let kept: CertificatePem = noisy.parse().unwrap();
        assert_eq!(&**kept.text(), format!("{CERTIFICATE}{CERTIFICATE}"));
        let both = format!("{CERTIFICATE}{KEY}").parse::<CertificatePem>();
        let error = both.unwrap_err().to_string();
        assert!(error.contains("move the key to `private_key`"), "{error}");
        // A certificate beside the key in `private_key` is safe and common.
        let key: PrivateKey = format!("{CERTIFICATE}{KEY}").parse().unwrap();
        assert_eq!(key.pem().map(|text| &**text), Some(KEY));
    }

    #[test]
    fn errors_and_debug_output_never_quote_a_key() {
        let encrypted = KEY.replace("\nc2", "\nProc-Type: 4,ENCRYPTED\nc2");
        for bad in [
            KEY.replace('\n', "\\n"),
            KEY.replace("-----END", "END"),
            KEY.replace("c2VjcmV0", "c2VjcmV0!"),
            KEY.replace("BEGIN PRIVATE", "BEGIN"),
            format!("{KEY}{KEY}"),
            encrypted,
            "c2VjcmV0".into(),
            "sealed:c2VjcmV0".into(),
            "sealed:0123456789abcdef:c2VjcmV0!".into(),
            "(not shown)".into(),
            String::new(),
        ] {
            let error = bad.parse::<PrivateKey>().unwrap_err().to_string();
            assert!(
                error.contains("; ") && !error.contains("c2VjcmV0"),
                "{error}"
            );
            if bad.contains("-----BEGIN PRIVATE") {
                assert!(bad.parse::<CertificatePem>().is_err(), "{bad}");
            }
        }
        let key: PrivateKey = KEY.parse().unwrap();
        assert!(!format!("{key:?}").contains("c2V"));
        assert!(
            !serde_json::to_string(&key.redacted())
                .unwrap()
                .contains("c2V")
        );
    }

    #[test]
    fn unambiguous_forms_are_stored_in_the_canonical_one() {
        let parameters = "-----BEGIN EC PARAMETERS-----\nBggq\n-----END EC PARAMETERS-----\n";
        let forms: [&dyn Fn(&str) -> String; 8] = [
            &|text| format!("\u{feff}{text}"),
            &|text| text.replace('\n', "\r\n"),
            &|text| text.replace('\n', "\n\n"),
            &|text| text.replace('\n', " "),
            &|text| text.trim_end().to_owned(),
            &|text| format!("{parameters}{text}"),
            &|text| format!("subject=CN = a\n# -----BEGIN CERTIFICATE-----\n{text}---\n"),
            &|text| text.replace(" CERTIFICATE", " X509 CERTIFICATE"),
        ];
        for form in forms {
            let chain: CertificatePem = form(CERTIFICATE).repeat(2).parse().unwrap();
            assert_eq!(&**chain.text(), CERTIFICATE.repeat(2));
            let key: PrivateKey = form(KEY).parse().unwrap();
            assert_eq!(key.pem().map(|text| &**text), Some(KEY));
        }
    }

    #[test]
    fn stored_text_reads_back_unchanged() {
        // Any line length, no padding, and spare bits that are not zero: 0.1 stored all of these.
        for body in [
            "MI\nIBMIIB\nMIIB",
            "MIIBMQ",
            "MIIBMTI",
            "MIIB+/==",
            "MIIBMQ=\n=",
        ] {
            let stored = CERTIFICATE.replace("MIIB", body);
            assert_eq!(&**stored.parse::<CertificatePem>().unwrap().text(), stored);
        }
    }

    #[test]
    fn a_trusted_certificate_is_read_unless_it_has_trust_settings() {
        let encode = |label: &str, der: &[u8]| pem::encode(&pem::Pem::new(label, der));
        let der = [&[0x30, 0x82, 1, 0][..], &[7; 256]].concat();
        let plain = encode("CERTIFICATE", &der)
            .parse::<CertificatePem>()
            .unwrap();
        assert_eq!(encode(TRUSTED, &der).parse(), Ok(plain));
        let restricted = encode(TRUSTED, &[&der[..], &[0x30, 2, 0xa0, 0]].concat());
        let error = format!("{CERTIFICATE}{restricted}").parse::<CertificatePem>();
        assert!(
            error
                .unwrap_err()
                .to_string()
                .contains("`openssl x509 -in FILE`")
        );
    }

    #[test]
    fn no_block_is_dropped_silently() {
        let labelled = |label| CERTIFICATE.replace("CERTIFICATE", label);
        for (bad, cause) in [
            (labelled("X509 CRL"), "revocation lists are not checked"),
            (labelled("PKCS7"), "`openssl pkcs7 -print_certs"),
            (
                labelled("CERTIFICATE REQUEST"),
                "a CERTIFICATE REQUEST block",
            ),
            (
                CERTIFICATE.replace("-----END", "END"),
                "END line is missing",
            ),
            (
                CERTIFICATE.replace("-----BEGIN", "BEGIN"),
                "BEGIN line is missing",
            ),
            (
                CERTIFICATE.replace("-----", "\u{2014}"),
                "BEGIN line is missing",
            ),
            (format!("> {CERTIFICATE}"), "BEGIN line is missing"),
            (CERTIFICATE.replace("MIIB", "MI?B"), "not base64"),
        ] {
            for text in [format!("{CERTIFICATE}{bad}"), format!("{bad}{CERTIFICATE}")] {
                let error = text.parse::<CertificatePem>().unwrap_err().to_string();
                assert!(error.contains(cause), "{text}: {error}");
            }
        }
    }

    #[test]
    fn other_formats_and_encrypted_keys_are_named() {
        let headers = "\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00FF\n\nc2";
        for (bad, cause) in [
            (KEY.replace("\nc2", headers), "`openssl pkey -in FILE`"),
            (
                KEY.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                "`openssl pkey -in FILE`",
            ),
            ("LS0tLS1CRUdJTiBQ".into(), "Kubernetes"),
            ("MIIJqQIBAzCC".into(), "DER or PKCS#12 in base64"),
            ("0\u{fffd}\u{2}\u{1}".into(), "it is binary"),
            ("/etc/skein/a.key".into(), "it is a path"),
        ] {
            let error = bad.parse::<PrivateKey>().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_sealed_key_survives_a_round_trip() {
        let sealed = PrivateKey::from_sealed("0123456789abcdef", "AbC+/w==").unwrap();
        assert_eq!(sealed.sealed(), Some(("0123456789abcdef", "AbC+/w==")));
        assert_eq!((sealed.pem(), sealed.redacted()), (None, sealed.clone()));
        let text = serde_json::to_string(&sealed).unwrap();
        assert_eq!(serde_json::from_str::<PrivateKey>(&text).unwrap(), sealed);
    }
}
