//! Splits a PEM file into its blocks, and names the cause when it is not PEM.
//!
//! Every BEGIN line yields a block or an error; only lines that start with `#` are comments. No
//! error quotes the input, which may be a private key.

use x509_parser::asn1_rs::{Any, FromBer, Header, Tag};

use crate::x509::certificate::parse;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
/// Labels appear in messages, so a longer one is treated as damage.
const LABEL_BYTES_MAX: usize = 40;

/// One block of a PEM file.
pub(crate) struct Block {
    pub(crate) label: String,
    pub(crate) der: Vec<u8>,
    /// By its label (PKCS#8) or by its `Proc-Type` header (RFC 1421).
    pub(crate) is_encrypted: bool,
}

/// Why a file or a block cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PemError {
    pub(crate) cause: &'static str,
    pub(crate) remedy: &'static str,
}

const fn error(cause: &'static str, remedy: &'static str) -> PemError {
    PemError { cause, remedy }
}

const COPY_AGAIN: &str = "copy the file again, unchanged";
const BAD_BEGIN: PemError = error("a -----BEGIN line is missing or damaged", COPY_AGAIN);
const BAD_END: PemError = error("an -----END line is missing or damaged", COPY_AGAIN);
const BAD_BASE64: PemError = error("the text between BEGIN and END is not base64", COPY_AGAIN);
const ESCAPED: PemError = error(
    r"its line breaks are written as \n",
    "replace them with real line breaks",
);
const UTF_16: PemError = error(
    "it is UTF-16 text",
    "convert it with `iconv -f UTF-16 -t UTF-8 FILE`",
);
const BASE64: PemError = error(
    "it is base64 without BEGIN and END lines",
    "decode it with `base64 -d FILE`",
);
const DER_CERTIFICATE: PemError = error(
    "it is a certificate in DER, not PEM",
    "convert it with `openssl x509 -inform DER -in FILE`",
);
const DER_KEY: PemError = error(
    "it is binary DER, not PEM",
    "convert a private key with `openssl pkey -inform DER -in FILE`",
);
const DER_PKCS7: PemError = error(
    "it is a PKCS#7 bundle in DER, not PEM",
    "convert it with `openssl pkcs7 -inform DER -print_certs -in FILE`",
);
const PKCS12: PemError = error(
    "it is a PKCS#12 archive (.p12 or .pfx), not PEM",
    "convert it with `openssl pkcs12 -nodes -in FILE`",
);

/// The blocks of a file, in order. Empty if it is text without any.
pub(crate) fn blocks(file: &[u8]) -> Vec<Result<Block, PemError>> {
    // Concatenated files can have a byte order mark before each block.
    let text = String::from_utf8_lossy(file).replace('\u{feff}', "");
    let lines = text.split(['\r', '\n']).map(str::trim);
    let lines: Vec<_> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    let text = lines.join("\n");
    let mut pieces = text.split(BEGIN);
    let mut before = pieces.next().unwrap_or_default();
    let mut blocks = Vec::new();
    if has_end_line(before) {
        blocks.push(Err(BAD_BEGIN));
    }
    // `pem::parse_many` is not used, because it drops a last block that has no END line.
    for piece in pieces {
        let starts_line = before.is_empty() || before.ends_with('\n');
        let follows_block = before.trim_end().ends_with("-----");
        blocks.push(match starts_line || follows_block {
            true => decode(piece),
            false => Err(BAD_BEGIN),
        });
        before = piece;
    }
    if blocks.is_empty() {
        blocks.extend(other_format(file).map(Err));
    }
    blocks
}

fn has_end_line(text: &str) -> bool {
    text.contains("-----END") || text.contains("END CERTIFICATE")
}

/// Decodes the text from after one `-----BEGIN ` up to the next.
fn decode(piece: &str) -> Result<Block, PemError> {
    let (block, end) = piece.split_once(END).ok_or(BAD_END)?;
    if has_end_line(end) {
        return Err(BAD_BEGIN);
    }
    if block.contains(r"\n") {
        return Err(ESCAPED);
    }
    let is_header = |line: &&str| line.starts_with("Proc-Type:") || line.starts_with("DEK-Info:");
    let lines: Vec<_> = block.lines().filter(|line| !is_header(line)).collect();
    let lines = lines.join("\n");
    let unpadded = lines.trim_end_matches(['=', '\n', ' ']);
    // Padding is optional, as it is for rustls: complete the last group with zero bits, and drop
    // the bytes that this adds.
    let attempt = |fill: &str| {
        let parsed = pem::parse(format!("{BEGIN}{unpadded}{fill}{END}{end}"))?;
        let length = parsed.contents().len().saturating_sub(fill.len());
        Ok(Block {
            label: parsed.tag().to_owned(),
            der: parsed.contents()[..length].to_vec(),
            is_encrypted: block.contains("ENCRYPTED"),
        })
    };
    let decoded = attempt("").or_else(|_| attempt("A"));
    match decoded.or_else(|_| attempt("AA")) {
        Ok(block) if is_label(&block.label) => Ok(block),
        Ok(_) => Err(BAD_BEGIN),
        Err(pem::PemError::InvalidData(_)) => Err(BAD_BASE64),
        Err(_) => Err(BAD_END),
    }
}

fn is_label(label: &str) -> bool {
    label.len() <= LABEL_BYTES_MAX && label.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Recognizes the formats that are mistaken for PEM.
fn other_format(file: &[u8]) -> Option<PemError> {
    let text = file.trim_ascii_start();
    if file.starts_with(b"\xff\xfe") || file.starts_with(b"\xfe\xff") {
        return Some(UTF_16);
    }
    // How a DER sequence and a BEGIN line start in base64.
    if text.starts_with(b"MI") || text.starts_with(b"LS0tLS1") {
        return Some(BASE64);
    }
    if parse(file).is_some() {
        return Some(DER_CERTIFICATE);
    }
    let (contents, outer) = Header::from_ber(file).ok()?;
    let (_, first) = Any::from_ber(contents).ok()?;
    match (outer.tag(), first.tag(), first.data) {
        (Tag::Sequence, Tag::Integer, [3]) => Some(PKCS12),
        (Tag::Sequence, Tag::Oid, _) => Some(DER_PKCS7),
        (Tag::Sequence, Tag::Integer | Tag::Sequence, _) => Some(DER_KEY),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(der: &[u8]) -> String {
        pem::encode(&pem::Pem::new("CERTIFICATE", der)).replace("\r\n", "\n")
    }

    fn read(file: impl AsRef<[u8]>) -> Result<Vec<Vec<u8>>, PemError> {
        let blocks = blocks(file.as_ref()).into_iter();
        blocks.map(|block| block.map(|block| block.der)).collect()
    }

    proptest! {
        #[test]
        fn every_block_is_read_however_the_file_was_written(
            all in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..200), 1..4),
        ) {
            let forms: [fn(String) -> String; 10] = [
                |text| text,
                |text| format!("\u{feff}{text}"),
                |text| text.replace('\n', "\r\n"),
                |text| text.replace('\n', "\r"),
                |text| text.replace('\n', "\n\n"),
                |text| text.replace('\n', " "),
                |text| text.replace('\n', " \n\t  "),
                |text| text.replace('=', ""),
                |text| text.trim_end().to_owned(),
                |text| format!("Bag Attributes\n  name: é\n# -----BEGIN X-----\n{text}---\n"),
            ];
            for form in forms {
                let text: String = all.iter().map(|der| form(encode(der))).collect();
                prop_assert_eq!(read(&text), Ok(all.clone()), "{}", text);
            }
        }

        #[test]
        fn a_damaged_block_is_never_dropped(at in 0_usize..1000, byte: u8) {
            let mut file = [encode(&[1; 100]), encode(&[2; 100])].concat().into_bytes();
            let at = at % file.len();
            file[at] = byte;
            prop_assert!(read(&file).ok().is_none_or(|all| all.len() == 2));
        }
    }

    #[test]
    fn damage_is_named() {
        let good = encode(b"some bytes");
        for (bad, expected) in [
            (good.replace("-----END", "END"), BAD_END),
            (good.replace("END CERTIFICATE", "END X509 CRL"), BAD_END),
            (good.replace("-----BEGIN", "----BEGIN"), BAD_BEGIN),
            (good.replace("-----", "\u{2014}\u{2013}"), BAD_BEGIN),
            (good.replace("-----BEGIN", ";-----BEGIN"), BAD_BEGIN),
            (good.replace("c29t", "c2!t"), BAD_BASE64),
            (good.replace('\n', r"\n"), ESCAPED),
        ] {
            assert_eq!(read(&bad), Err(expected), "{bad}");
            assert_eq!(read(format!("{good}{bad}")), Err(expected), "{bad}");
        }
    }

    #[test]
    fn other_formats_are_named() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key);
        for (file, expected) in [
            (certificate.unwrap().der().to_vec(), DER_CERTIFICATE),
            (key.serialize_der(), DER_KEY),
            (b"\x30\x82\x09\x00\x02\x01\x03\x30".to_vec(), PKCS12),
            (b"\x30\x80\x02\x01\x03\x30\x80".to_vec(), PKCS12),
            (b"\x30\x80\x06\x03\x2a\x86\x48".to_vec(), DER_PKCS7),
            (b"\xff\xfe-\0-\0".to_vec(), UTF_16),
            (b"LS0tLS1CRUdJTiBD".to_vec(), BASE64),
            (b"MIIBIzCBywIU".to_vec(), BASE64),
        ] {
            assert_eq!(read(file), Err(expected));
        }
        assert_eq!(read("0 bytes of PEM"), Ok(Vec::new()));
    }
}
