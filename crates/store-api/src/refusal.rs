//! The diagnostics of a refused config, as data beside the message.
//!
//! The metadata has the position of each diagnostic in the message instead of a second copy, because
//! clients limit the size of trailers.

use bytes::Bytes;
use model::reason::{self, Reason};
use prost::Message;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::skeinpb as pb;
use crate::verdict::{CONFIG_REFUSED, with_reason};

/// The gRPC metadata key with an encoded [`pb::Diagnostics`].
const DIAGNOSTICS_KEY: &str = "skein-diagnostics-bin";

/// One problem of a refused config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigDiagnostic {
    /// The resource, the field, the problem and the remedy, on one line.
    pub text: String,
    /// The resource and the field, if they refer to a resource that would not exist.
    pub referrer: Option<String>,
}

impl ConfigDiagnostic {
    /// A diagnostic that has only a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            referrer: None,
        }
    }

    /// A diagnostic for each line of `text`.
    pub fn lines(text: &str) -> Vec<Self> {
        text.lines().map(Self::new).collect()
    }
}

/// The error for a refused config. Its message is truncated after `bytes_max`.
pub fn config_refused(
    reason: Reason,
    diagnostics: &[ConfigDiagnostic],
    bytes_max: usize,
) -> Status {
    let (mut text, mut list) = (format!("{CONFIG_REFUSED}: "), Vec::new());
    for diagnostic in diagnostics {
        if !list.is_empty() {
            text.push('\n');
        }
        let start = text.len();
        text.push_str(&diagnostic.text);
        let is_truncated = text.len() > bytes_max;
        if is_truncated {
            text.truncate(text.floor_char_boundary(bytes_max).max(start));
            text.push_str(" … (truncated)");
        }
        list.push(pb::Diagnostic {
            start: start as u64,
            end: text.len() as u64,
            referrer: diagnostic.referrer.clone().filter(|_| !is_truncated),
        });
        if is_truncated {
            break;
        }
    }
    let status = with_reason(reason, Status::invalid_argument(text));
    with_encoded_diagnostics(&pb::Diagnostics { list }.encode_to_vec(), status)
}

/// The diagnostics of a refused config. The message is parsed only without the metadata, as 0.6 sends
/// none.
pub fn diagnostics_of(status: &Status) -> Vec<ConfigDiagnostic> {
    decode(status).unwrap_or_else(|| {
        let lines = reason::refusal_lines(status.message());
        let diagnostic = |text| ConfigDiagnostic {
            referrer: reason::plugin_referrer(text).map(str::to_owned),
            ..ConfigDiagnostic::new(text)
        };
        lines.map(diagnostic).collect()
    })
}

fn decode(status: &Status) -> Option<Vec<ConfigDiagnostic>> {
    let list = pb::Diagnostics::decode(encoded_diagnostics(status))
        .ok()?
        .list;
    if list.is_empty() {
        return None;
    }
    // The ranges follow each other, so the result is no larger than the message.
    let mut previous_end = 0;
    let diagnostic = |it: pb::Diagnostic| {
        if it.start < std::mem::replace(&mut previous_end, it.end) {
            return None;
        }
        let range = usize::try_from(it.start).ok()?..usize::try_from(it.end).ok()?;
        Some(ConfigDiagnostic {
            text: status.message().get(range)?.to_owned(),
            referrer: it.referrer,
        })
    };
    list.into_iter().map(diagnostic).collect()
}

/// The diagnostics in the metadata of `status`, for a message that passes them on. Empty if it has
/// none.
pub fn encoded_diagnostics(status: &Status) -> Bytes {
    let value = status.metadata().get_bin(DIAGNOSTICS_KEY);
    value.and_then(|it| it.to_bytes().ok()).unwrap_or_default()
}

/// Adds the result of [`encoded_diagnostics`] to a status with the same message.
#[must_use]
pub fn with_encoded_diagnostics(encoded: &[u8], mut status: Status) -> Status {
    if !encoded.is_empty() {
        let value = MetadataValue::from_bytes(encoded);
        status.metadata_mut().insert_bin(DIAGNOSTICS_KEY, value);
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(unresolved: &str) -> Vec<ConfigDiagnostic> {
        let first = ConfigDiagnostic {
            text: format!("VirtualHost/a: filters[0]: {unresolved}"),
            referrer: Some("VirtualHost/a: filters[0]".to_owned()),
        };
        vec![first, ConfigDiagnostic::new("Cluster/b: x: «y»; z")]
    }

    #[test]
    fn diagnostics_survive_encoding_whatever_their_text() {
        let mut sent = example("reworded");
        sent.push(ConfigDiagnostic::new("quoted: there is no Plugin `a`"));
        let status = config_refused(Reason::InvalidConfig, &sent, usize::MAX);
        let (parts, ()) = status.into_http::<()>().into_parts();
        let read = Status::from_header_map(&parts.headers).expect("a status");
        assert_eq!(diagnostics_of(&read), sent);
    }

    #[test]
    fn the_message_alone_gives_the_same_diagnostics() {
        let sent = example("there is no Plugin `a`; add it");
        let status = config_refused(Reason::InvalidConfig, &sent, usize::MAX);
        let bare = || Status::invalid_argument(status.message());
        assert_eq!(diagnostics_of(&bare()), sent);
        let range = |start, end| pb::Diagnostic {
            start,
            end,
            referrer: None,
        };
        for list in [vec![range(0, 1000)], vec![range(0, 9), range(0, 9)]] {
            let invalid = pb::Diagnostics { list }.encode_to_vec();
            assert_eq!(
                diagnostics_of(&with_encoded_diagnostics(&invalid, bare())),
                sent
            );
        }
    }

    #[test]
    fn a_truncated_message_and_its_diagnostics_agree() {
        for bytes_max in 0..100 {
            let status = config_refused(Reason::InvalidConfig, &example("odd"), bytes_max);
            let texts = Vec::from_iter(decode(&status).unwrap().into_iter().map(|it| it.text));
            let message = format!("{CONFIG_REFUSED}: {}", texts.join("\n"));
            assert_eq!(status.message(), message);
        }
    }
}
