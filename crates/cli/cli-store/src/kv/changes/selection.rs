//! One key or a prefix, as a command line names it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use cli_base::error::CommandError;
use cli_base::output::escape;
use model::{RESERVED_PREFIX, is_application_key};
use store_api::keyspb::Selection;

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

/// The shell command that brings `selection` back to `revision`.
pub(super) fn restore_command(selection: &Selection, revision: i64) -> String {
    let key = shell_word(&selection.key);
    let flag = match selection.prefix && !selection.key.ends_with(b"/") {
        true => " --prefix",
        false => "",
    };
    match selection.key.starts_with(b"-") {
        true => format!("skein kv restore{flag} --to {revision} -- {key}"),
        false => format!("skein kv restore {key}{flag} --to {revision}"),
    }
}

fn shell_word(bytes: &[u8]) -> String {
    let text = escape::line(bytes);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        text
    } else if text.contains(['\\', '\'']) {
        format!("$'{}'", text.replace('\'', "\\'"))
    } else {
        format!("'{text}'")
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
                restore_command(&selection, 7),
                format!("skein kv restore {expected}")
            );
        }
    }
}
