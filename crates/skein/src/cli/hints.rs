//! What to suggest for a command that does not exist.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// Commands that other tools have, separated by commas, and the hint for them.
const GUESSES: &[(&str, &str)] = &[
    (
        "ls,list",
        "use 'skein kv list' for keys, or 'skein config list' for config",
    ),
    (
        "delete,rm",
        "use 'skein del' for a key, or 'skein config delete' for config",
    ),
    (
        "set",
        "use 'skein put' for a key, or 'skein apply' for config",
    ),
    (
        "lease",
        "use 'skein put --ttl' for a key that expires, or 'skein lock' for a lock",
    ),
    (
        "cluster,nodes",
        "use 'skein status' for the nodes, or 'skein config list Cluster' for backends",
    ),
    (
        "routes",
        "use 'skein config list VirtualHost' for routes, or 'skein explain URL' to test one",
    ),
    ("health", "use 'skein status' or 'skein doctor'"),
    (
        "logs",
        "use 'skein events' or 'skein errors'; a node logs to standard error",
    ),
    ("backup", "did you mean 'skein snapshot save'?"),
    ("dashboard", "did you mean 'skein ui'?"),
    ("whoami", "did you mean 'skein context list'?"),
    ("kv ls", "did you mean 'skein kv list'?"),
    ("kv rm", "did you mean 'skein kv delete'?"),
    ("kv set", "did you mean 'skein kv put'?"),
];

/// Prefers a command with the same meaning to one with a similar spelling, and never suggests a
/// hidden one.
pub(super) fn suggest_commands(
    mut error: clap::Error,
    root: &Command,
    arguments: &[OsString],
) -> clap::Error {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let (mut parent, mut path) = (root, Vec::new());
    for word in arguments.iter().skip(1) {
        let Some(command) = parent.find_subcommand(word) else {
            break;
        };
        parent = command;
        path.push(command.get_name());
    }
    path.push(name);
    let path = path.join(" ");
    let hint = guessed(&path).or_else(|| nested(root, &path));
    let similar = error.remove(ContextKind::SuggestedSubcommand);
    if let Some(hint) = hint {
        let tips = ContextValue::StyledStrs(vec![hint.into()]);
        error.insert(ContextKind::Suggested, tips);
    } else if let Some(ContextValue::Strings(mut names)) = similar {
        names.retain(|name| {
            !parent
                .find_subcommand(name)
                .is_some_and(Command::is_hide_set)
        });
        if !names.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(names),
            );
        }
    }
    error
}

fn guessed(path: &str) -> Option<String> {
    let mut guesses = GUESSES.iter();
    let (_, hint) = guesses.find(|(paths, _)| paths.split(',').any(|it| it == path))?;
    Some((*hint).to_owned())
}

/// Points from `skein rollback` to `skein config rollback`.
fn nested(root: &Command, name: &str) -> Option<String> {
    let offers = |parent: &&Command| {
        let mut visible = parent.get_subcommands().filter(|it| !it.is_hide_set());
        parent.get_name() != "help" && visible.any(|it| it.get_name() == name)
    };
    let commands: Vec<_> = root
        .get_subcommands()
        .filter(offers)
        .map(|parent| format!("'skein {} {name}'", parent.get_name()))
        .collect();
    (!commands.is_empty()).then(|| format!("did you mean {}?", commands.join(" or ")))
}
