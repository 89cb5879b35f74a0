//! Reads the sentences of a 0.6 node, which sends no codes. Delete this module with the support for
//! 0.6.
//!
//! 0.6 reads the same sentences, so nodes must keep sending them until then. The tests of the
//! senders pin them.

use super::{ConfigReason, Explanation, Reason};

/// How each message starts. The first match counts.
const REASONS: [(&str, Reason); 9] = [
    (
        "skein: config refused: this change must wait for the roll-out of version ",
        Reason::RolloutActive,
    ),
    ("skein: config refused", Reason::InvalidConfig),
    ("skein: KeyPolicy/", Reason::KeyPolicy),
    (
        "etcdserver: mvcc: database space exceeded: services cannot write",
        Reason::QuotaReserved,
    ),
    (
        "skein: an import from etcd is in progress; try again after its cut-over, or cancel it with \
         `skein import etcd --abort`",
        Reason::Importing,
    ),
    (
        "skein: the key history needs the author of this write",
        Reason::AuthorRequired,
    ),
    (
        "skein: the write with this id was cancelled before it was applied",
        Reason::WriteCancelled,
    ),
    (
        "skein: the write's id is too old to be remembered",
        Reason::IdExpired,
    ),
    (
        "skein: a write with this id has already been applied or cancelled",
        Reason::IdRepeated,
    ),
];

pub(super) fn reason(text: &str) -> Option<Reason> {
    let found = REASONS.iter().find(|(start, _)| text.starts_with(start));
    found.map(|&(_, reason)| reason)
}

pub(super) fn config_reason(text: &str) -> ConfigReason {
    let number = |before: &str, after: &str| {
        let (number, _) = text.strip_prefix(before)?.split_once(after)?;
        number.parse().ok()
    };
    if text.starts_with("pinned") {
        ConfigReason::Pinned
    } else if let Some(version) = number("version ", " is quarantined") {
        ConfigReason::Quarantined(version)
    } else if let Some(version) = number("a worker crashed at version ", ";") {
        ConfigReason::WorkerCrashed(version)
    } else if text.starts_with("files.root ") {
        ConfigReason::FilesRoot
    } else {
        ConfigReason::Other
    }
}

/// Whether a node's store error means that the store has stopped or cannot be opened.
pub fn is_store_failure(text: &str) -> bool {
    text.starts_with("the store cannot be opened") || text.starts_with("the store stopped")
}

/// Whether a denial may be for a method that 0.6 does not know. It denies those to a viewer or a
/// Service, but not with the error that etcd has for a key.
pub fn is_unknown_method(denial: &str) -> bool {
    denial.starts_with("skein: permission denied")
}

/// Whether instances wait because a restart would take away the last healthy one.
pub fn is_last_instance_held(waiting: &str) -> bool {
    waiting.starts_with("the last healthy instance is not restarted")
}

/// The subject of the warning that is all that 0.6 sends, or reads, about an unhealthy voter.
pub const VOTER_WARNING: &str = "unhealthy voter";

/// Why a voter does not count, from the subjects and texts of its node's warnings.
pub fn warned_voter_problem<'a>(
    mut warnings: impl Iterator<Item = (&'a str, &'a str)>,
) -> Option<&'a str> {
    warnings.find_map(|(subject, text)| (subject == VOTER_WARNING).then_some(text))
}

/// Whether a node without a report was asked for it, and did not respond.
pub fn is_unresponsive(reason: &str) -> bool {
    reason.starts_with("did not respond")
}

/// The diagnostics in the message of a refused config.
pub fn refusal_lines(message: &str) -> impl Iterator<Item = &str> {
    let text = message.strip_prefix("skein: config refused: ");
    text.unwrap_or(message).lines()
}

/// The resource and the field of a diagnostic about a Plugin that does not exist.
pub fn plugin_referrer(diagnostic: &str) -> Option<&str> {
    Some(diagnostic.split_once(": there is no Plugin")?.0)
}

/// Separates a problem from its remedy.
pub fn split_remedy(text: &str) -> Explanation {
    Explanation::from_sentence(text)
}

/// Separates the defect of a document from its remedy. The key before them may contain `; `.
pub fn split_document_error(text: &str) -> Explanation {
    let (cause, remedy) = text.rsplit_once("; ").unwrap_or((text, ""));
    Explanation::new(cause, remedy)
}

/// Separates the reason of a roll-out from the fields that were not judged.
pub fn split_not_judged(text: &str) -> (String, Vec<String>) {
    let (reason, fields) = text.rsplit_once("not judged: ").unwrap_or((text, ""));
    let fields = fields.split_terminator(", ").map(str::to_owned);
    (reason.trim_end_matches("; ").to_owned(), fields.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_number_in_a_sentence_is_not_a_failed_version() {
        for text in ["pinned to version 7", "7 workers are busy", "version 7"] {
            assert_eq!(config_reason(text).failed_version(), None, "{text}");
        }
    }
}
