//! The message that `kv apply` and `kv restore` record in the history.

use store_api::keyspb::AnnotatedCommitResponse;
use store_mvcc::KeysOp;

#[derive(Debug, clap::Args)]
pub(super) struct MessageFlag {
    /// The reason for the change, for `skein kv history`; needs a KeyPolicy with `history`
    #[arg(short = 'm', long = "message", value_name = "TEXT", value_parser = parse)]
    #[arg(default_value = "", hide_default_value = true)]
    pub(super) text: String,
}

fn parse(text: &str) -> Result<String, String> {
    match text.len() {
        ..=KeysOp::MESSAGE_BYTES_MAX => Ok(text.to_owned()),
        bytes => Err(format!(
            "the message has {bytes} bytes; shorten it to {}",
            KeysOp::MESSAGE_BYTES_MAX
        )),
    }
}

/// Explains why a commit's message is not in the history, or not for every key.
pub(super) fn unrecorded(response: &AnnotatedCommitResponse) -> Option<String> {
    match response.keys_without_history {
        0 => None,
        keys => Some(format!(
            "the message was not recorded for {keys} of the keys, because no KeyPolicy with \
             `history` covers them"
        )),
    }
}
