//! One key or a prefix, as a command line names it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use cli_base::client::keys;
use cli_base::error::CommandError;
use cli_base::output::escape;
use model::shell;
use model::{RESERVED_PREFIX, is_application_key};
use store_api::keyspb::{HistoryRequest, Selection};
use store_client::Client;

#[derive(Debug, clap::Args)]
pub(super) struct KeyOrPrefix {
    /// The key, or a prefix if it ends in `/`
    key: OsString,
    /// Select all keys that start with KEY, including deleted ones
    #[arg(long)]
    prefix: bool,
}

impl KeyOrPrefix {
    pub(super) fn selection(&self) -> Result<Selection, CommandError> {
        let key = Bytes::copy_from_slice(self.key.as_bytes());
        if key.is_empty() && !self.prefix {
            return Err(CommandError::usage(
                "the key is empty; pass --prefix to select every key",
            ));
        }
        if !is_application_key(&key) {
            return Err(CommandError::usage(format!(
                "the keys below {RESERVED_PREFIX} are Skein's own; use `skein config history` and \
                 `skein config rollback`"
            )));
        }
        let prefix = self.prefix || key.ends_with(b"/");
        Ok(Selection { key, prefix })
    }
}

/// Fails if `selection` is a prefix without its slash.
pub(super) async fn check_slash(store: &Client, selection: &Selection) -> Result<(), CommandError> {
    if selection.prefix || !is_prefix_only(store, &selection.key).await {
        return Ok(());
    }
    Err(CommandError::usage(format!(
        "the history has no key `{0}`, but it has keys below it; did you mean `{0}/`?",
        escape::line(&selection.key)
    )))
}

/// Whether the history is known to have keys below `KEY/`, but not `key` itself.
pub(super) async fn is_prefix_only(store: &Client, key: &Bytes) -> bool {
    let has_changes = async |key, prefix| {
        let request = HistoryRequest {
            selection: Some(Selection { key, prefix }),
            limit: 1,
            ..Default::default()
        };
        // The caller may have no permission for the prefix.
        let page = keys::history(store, &request).await.ok()?;
        Some(!page.changes.is_empty())
    };
    has_changes(key.clone(), false).await == Some(false)
        && has_changes([key, &b"/"[..]].concat().into(), true).await == Some(true)
}

/// The shell command that restores `selection`. Each of the `flags` follows a space.
pub(super) fn restore_command(selection: &Selection, flags: &str) -> String {
    let key = shell::word(&selection.key);
    let prefix = match selection.prefix && !selection.key.ends_with(b"/") {
        true => " --prefix",
        false => "",
    };
    match selection.key.starts_with(b"-") {
        true => format!("skein kv restore{prefix}{flags} -- {key}"),
        false => format!("skein kv restore {key}{prefix}{flags}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_can_be_pasted_into_a_shell() {
        for (key, expected) in [
            ("shop/", "shop/ --to 7"),
            ("", "'' --prefix --to 7"),
            ("a $b/", "'a $b/' --to 7"),
            ("it's\n/", r"$'it\'s\n/' --to 7"),
            ("-a", "--prefix --to 7 -- -a"),
        ] {
            let selection = Selection {
                key: key.into(),
                prefix: true,
            };
            assert_eq!(
                restore_command(&selection, " --to 7"),
                format!("skein kv restore {expected}")
            );
        }
    }
}
