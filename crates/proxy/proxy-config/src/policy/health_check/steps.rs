//! The steps of a send-and-expect health check.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;

const STEPS_MAX: usize = 16;
const PAYLOAD_BYTES_MAX: usize = 4096;

/// One step of a health check. It sends, waits for a response, or does both in that order. Each
/// value has at most 4096 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProbeStepSpec {
    /// The text to send. No line ending is added, so write `"PING\r\n"`, in double quotes.
    ///
    /// Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
    /// The bytes to send, as pairs of hexadecimal digits with optional spaces.
    ///
    /// Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send_hex: Option<String>,
    /// Reads until this text arrives, anywhere after the previous match.
    ///
    /// Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<String>,
    /// Like `expect`, in hexadecimal.
    ///
    /// Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect_hex: Option<String>,
}

/// A compiled step. Either part may be empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeStep {
    /// The bytes to send. They may hold a password, so no message shows them.
    pub send: Vec<u8>,
    /// The bytes to wait for.
    pub expect: Vec<u8>,
}

impl ProbeStepSpec {
    pub(super) fn validate_all(steps: &[Self], at: Validator<'_>) {
        at.max_entries(steps.len(), STEPS_MAX, "combine or remove some");
        at.reject_if(
            steps
                .iter()
                .all(|it| it.expect.is_none() && it.expect_hex.is_none()),
            "no step checks a response; add `expect` or `expect_hex`, or use `tcp: true`",
        );
        for (index, step) in steps.iter().enumerate() {
            step.validate(at.item(index));
        }
    }

    fn validate(&self, at: Validator<'_>) {
        let Self {
            send,
            send_hex,
            expect,
            expect_hex,
        } = self;
        at.reject_if(
            [send, send_hex, expect, expect_hex]
                .iter()
                .all(|it| it.is_none()),
            "the step is empty; set `send` or `expect`",
        );
        for (name, text, hex_name, hex) in [
            ("send", send, "send_hex", send_hex),
            ("expect", expect, "expect_hex", expect_hex),
        ] {
            at.at_most_one(&[(name, text.is_some()), (hex_name, hex.is_some())]);
            if let Some(text) = text {
                validate_length(text.len(), at.field(name));
                at.field(name).warn_if(
                    text.ends_with("\\n"),
                    "ends with a backslash and `n`, not a line ending; put it in double quotes",
                );
            }
            match hex.as_deref().map(from_hex) {
                Some(Some(bytes)) => validate_length(bytes.len(), at.field(hex_name)),
                Some(None) => at.field(hex_name).reject(
                    "invalid hexadecimal; write two digits for each byte, such as \"0d 0a\"",
                ),
                None => {}
            }
        }
    }

    pub(super) fn compile(&self) -> ProbeStep {
        let Self {
            send,
            send_hex,
            expect,
            expect_hex,
        } = self;
        let bytes = |text: &Option<String>, hex: &Option<String>| match text {
            Some(text) => text.clone().into_bytes(),
            None => hex.as_deref().and_then(from_hex).unwrap_or_default(),
        };
        ProbeStep {
            send: bytes(send, send_hex),
            expect: bytes(expect, expect_hex),
        }
    }
}

fn validate_length(length: usize, at: Validator<'_>) {
    at.reject_if(
        !(1..=PAYLOAD_BYTES_MAX).contains(&length),
        format_args!("has {length} bytes; use 1 to {PAYLOAD_BYTES_MAX}"),
    );
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.split_ascii_whitespace()
        .flat_map(|word| word.as_bytes().chunks(2))
        .map(|pair| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok())
        .collect()
}
