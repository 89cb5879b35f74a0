//! Changes the proxies' config. The server parses and validates each document.

use control_api::change::proposals_client::ProposalsClient;
use control_api::change::{ApplyRequest, ChangeOptions, SubmitRequest};
use control_api::v1::Document;
use control_api::{MESSAGE_BYTES_MAX, REFUSAL_PREFIX};
use store_api::refusal::ConfigDiagnostic;

use crate::channel::CallChannel;
use crate::client::Client;
use crate::error::ClientError;

/// The proxies' config.
#[derive(Debug, Clone, Copy)]
pub struct Config<'a>(&'a Client);

/// A committed change. The nodes may not have applied it yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied {
    /// The version in `skein config history`; the current one if nothing changed.
    pub version: u64,
    /// Whether the RolloutPolicy started a roll-out in stages.
    pub is_staged: bool,
    /// Problems of the resulting config that do not make it invalid.
    pub warnings: Vec<String>,
}

impl Client {
    /// Gives access to the proxies' config.
    pub fn config(&self) -> Config<'_> {
        Config(self)
    }
}

impl Config<'_> {
    /// Creates or replaces resources as one version, like `skein apply`. Each YAML document holds
    /// one resource.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the change is invalid, loses a protection or a field of the
    /// Defaults, or would fail nearly all traffic. Otherwise see [`Client::write_once`].
    pub async fn apply(self, yaml: impl AsRef<str>) -> Result<Applied, ClientError> {
        let documents = split(yaml.as_ref()).into_iter().enumerate();
        let documents = Vec::from_iter(documents.map(|(index, text)| Document {
            source: format!("document {}", index + 1),
            json: text.into(),
        }));
        if documents.is_empty() {
            return Err(refused("the input has no resources"));
        }
        let options = ChangeOptions {
            claimed_author: claimed_author(),
            ..Default::default()
        };
        let change = ApplyRequest {
            documents,
            options: Some(options),
            ..Default::default()
        };
        let request = SubmitRequest {
            change: Some(change),
            ..Default::default()
        };
        let call = |channel: CallChannel| {
            let request = request.clone();
            let mut client = ProposalsClient::new(channel)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
                .max_decoding_message_size(MESSAGE_BYTES_MAX);
            async move { Ok(client.submit(request).await?.into_inner()) }
        };
        let response = self.0.write_once(call).await?;
        if response.refused {
            return Err(refused(
                "the change's impact must be accepted; see `skein apply --dry-run`",
            ));
        }
        let (change, warnings) = (
            response.change.unwrap_or_default(),
            response.warnings.iter(),
        );
        Ok(Applied {
            version: change.result.map_or(0, |it| it.config_revision),
            is_staged: change.staged,
            warnings: warnings
                .map(|it| format!("{}: {}; {}", it.resource, it.message, it.remedy))
                .collect(),
        })
    }
}

/// `user@host`, which a mesh without authentication records as the author.
#[doc(hidden)]
pub fn claimed_author() -> String {
    let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    let user = match variable("USER").or_else(|| variable("LOGNAME")) {
        Some(name) => name.to_string_lossy().into_owned(),
        None => format!("uid{}", rustix::process::getuid().as_raw()),
    };
    let system = rustix::system::uname();
    format!("{user}@{}", system.nodename().to_string_lossy())
}

fn refused(cause: &str) -> ClientError {
    ClientError::Refused {
        message: format!("{REFUSAL_PREFIX}{cause}"),
        must_wait: false,
        diagnostics: ConfigDiagnostic::lines(cause),
    }
}

/// The documents that have content. YAML forbids `---` at the start of a line of content,
/// so this needs no parser. A conversion to JSON would guess types, and turn `1.10` into `1.1`.
fn split(yaml: &str) -> Vec<String> {
    let mut documents = Vec::new();
    let (mut text, mut has_content) = (String::new(), false);
    for line in yaml.trim_start_matches('\u{feff}').split_inclusive('\n') {
        let after_marker = line.strip_prefix("---");
        let after_marker =
            after_marker.filter(|it| it.is_empty() || it.starts_with([' ', '\t', '\r', '\n']));
        if after_marker.is_some() {
            documents.extend(has_content.then_some(text));
            (text, has_content) = (String::new(), false);
        }
        let content = after_marker.unwrap_or(line).trim();
        has_content |= !(matches!(content, "" | "...") || content.starts_with(['#', '%']));
        text.push_str(line);
    }
    documents.extend(has_content.then_some(text));
    documents
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::split;

    const FULL: &[&str] = &[
        "--- {a: 1.10}\n",
        "---\r\na: |\r\n  ---\r\n",
        "--- # b\n---b: 007\n...\n",
    ];
    const EMPTY: &[&str] = &["", "---\n", "--- # none\n\n  # here\n"];

    proptest! {
        #[test]
        fn documents_stay_intact(parts in vec((select(EMPTY), select(FULL)), 0..5)) {
            let text: String = parts.iter().flat_map(|it| [it.0, it.1]).collect();
            prop_assert_eq!(split(&text), Vec::from_iter(parts.iter().map(|it| it.1)));
        }
    }
}
