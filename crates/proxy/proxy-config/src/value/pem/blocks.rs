//! Splits the text of a field into PEM blocks.
//!
//! Every BEGIN line yields a block or an error; only lines that start with `#` are comments. No
//! error quotes the text, which may be a private key.

use std::fmt;

use crate::value::ValueError;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
/// Labels appear in messages, so a longer one is treated as damage.
const LABEL_BYTES_MAX: usize = 40;

const BAD_BEGIN: &str = "a -----BEGIN line is missing or damaged; copy the text again, unchanged";
const BAD_END: &str = "an -----END line is missing or damaged; copy the text again, unchanged";
const BAD_BASE64: &str = "the text between BEGIN and END is not base64; copy it again, unchanged";
const ESCAPED: &str =
    r"its line breaks are written as \n; use real ones, in YAML with `|` after the field's name";
const ENCODED_PEM: &str = "it is PEM that was encoded in base64 once more, as in a Kubernetes \
     Secret; decode it with `base64 -d`";
const ENCODED_DER: &str = "it is DER or PKCS#12 in base64, not PEM; decode it with `base64 -d`, \
     then convert it with `openssl x509 -inform DER`, `openssl pkey -inform DER` or `openssl \
     pkcs12 -nodes`";
const BINARY: &str = "it is binary or UTF-16, not PEM; convert it with `openssl x509 -inform DER`, \
    `openssl pkey -inform DER`, `openssl pkcs12 -nodes` or `iconv -f UTF-16`";
const PATH: &str =
    "it is a path; this field holds the PEM text itself, so paste the file's contents";

/// One PEM block. It is displayed in its canonical form.
pub(crate) struct Block {
    pub(crate) label: String,
    /// The base64 lines as they were wrapped, so that a stored Secret reads back unchanged.
    lines: String,
    pub(crate) der: Vec<u8>,
    /// By its label (PKCS#8) or by its `Proc-Type` header (RFC 1421).
    pub(super) is_encrypted: bool,
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { label, lines, .. } = self;
        write!(f, "{BEGIN}{label}{DASHES}\n{lines}\n{END}{label}{DASHES}\n")
    }
}

/// The blocks of a text, in order. Empty if it is ordinary text without any.
pub(crate) fn blocks(text: &str) -> Result<Vec<Block>, ValueError> {
    split(text).map_err(|error| ValueError(error.into()))
}

fn split(text: &str) -> Result<Vec<Block>, &'static str> {
    // Concatenated files can have a byte order mark before each block.
    let text = text.replace('\u{feff}', "");
    let lines = text.split(['\r', '\n']).map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let text = lines.collect::<Vec<_>>().join("\n");
    let mut pieces = text.split(BEGIN);
    let mut before = pieces.next().unwrap_or_default();
    if has_end_line(before) {
        return Err(BAD_BEGIN);
    }
    // `pem::parse_many` is not used, because it drops a last block that has no END line.
    let mut blocks = Vec::new();
    for piece in pieces {
        let starts_line = before.is_empty() || before.ends_with('\n');
        if !starts_line && !before.trim_end().ends_with(DASHES) {
            return Err(BAD_BEGIN);
        }
        blocks.push(decode(piece)?);
        before = piece;
    }
    match blocks.is_empty() {
        true => other_format(&text).map_or(Ok(blocks), Err),
        false => Ok(blocks),
    }
}

fn has_end_line(text: &str) -> bool {
    text.contains("-----END") || text.contains("END CERTIFICATE")
}

/// Decodes the text from after one `-----BEGIN ` up to the next.
fn decode(piece: &str) -> Result<Block, &'static str> {
    let (block, end) = piece.split_once(END).ok_or(BAD_END)?;
    let (label, body) = block.split_once(DASHES).ok_or(BAD_BEGIN)?;
    let is_printable = label.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if has_end_line(end) || label.len() > LABEL_BYTES_MAX || !is_printable {
        return Err(BAD_BEGIN);
    }
    if body.contains(r"\n") {
        return Err(ESCAPED);
    }
    let is_header = |line: &&str| line.starts_with("Proc-Type:") || line.starts_with("DEK-Info:");
    let lines = body.lines().filter(|line| !is_header(line));
    let lines: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    let lines = lines.join("\n");
    // Padding is optional, as it is for rustls: complete the last group with zero bits, and drop
    // the bytes that this adds.
    let unpadded = lines.trim_end_matches(['=', '\n']);
    let attempt = |fill: &str| {
        let parsed = pem::parse(format!(
            "{BEGIN}{label}{DASHES}\n{unpadded}{fill}\n{END}{end}"
        ))?;
        let mut der = parsed.into_contents();
        der.truncate(der.len().saturating_sub(fill.len()));
        Ok(der)
    };
    let decoded = attempt("").or_else(|_| attempt("A"));
    match decoded.or_else(|_| attempt("AA")) {
        Ok(der) => Ok(Block {
            label: label.to_owned(),
            lines,
            der,
            is_encrypted: block.contains("ENCRYPTED"),
        }),
        Err(pem::PemError::InvalidData(_)) => Err(BAD_BASE64),
        Err(_) => Err(BAD_END),
    }
}

/// Recognizes what is mistaken for PEM.
fn other_format(text: &str) -> Option<&'static str> {
    if text.contains(['\0', '\u{2}', char::REPLACEMENT_CHARACTER]) {
        Some(BINARY)
    } else if text.starts_with("LS0tLS1") {
        Some(ENCODED_PEM)
    } else if text.starts_with("MI") {
        Some(ENCODED_DER)
    } else {
        text.starts_with('/').then_some(PATH)
    }
}
