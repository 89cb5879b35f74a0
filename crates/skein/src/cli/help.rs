//! The lists of commands: all of them for `--help`, and the first ones for `skein` alone.

use clap::Command;

/// The top-level commands under their headings.
const GROUPS: &[(&str, &str)] = &[
    (
        "Set up",
        "serve demo init provision join leave node login logout context env keygen",
    ),
    ("Config", "apply config rollout secret cert plugin hash"),
    (
        "Inspect",
        "status doctor ui top errors events endpoints explain graph members peers",
    ),
    (
        "Services",
        "run restart docker register services forward authz",
    ),
    ("Keys", "put get del watch render lock kv"),
    ("Access", "token identity auth user role"),
    ("Maintenance", "member snapshot recover downgrade ca gossip"),
    ("Migrate", "import export xds"),
    ("Other", "completions man version"),
];

/// The commands that a new user needs first.
const FIRST_GROUPS: &[(&str, &str)] = &[
    ("Set up", "demo serve init join"),
    ("Keys", "put get kv"),
    ("Config", "apply config"),
    ("Inspect", "status doctor ui"),
];

/// Replaces the list of commands with one that has headings, which clap does not offer.
pub(super) fn group_commands(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let options = format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    list(root, GROUPS, &options)
}

/// Shortens the help to the first commands.
pub(super) fn list_first_commands(root: Command) -> Command {
    let more = "`skein --help` lists all commands, and `skein COMMAND --help` shows examples.";
    list(root, FIRST_GROUPS, more)
}

/// The list stays one indented block in which only commands start with a letter, for programs that
/// read the commands from the help.
fn list(root: Command, groups: &[(&str, &str)], footer: &str) -> Command {
    let styles = root.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let names = groups.iter().flat_map(|(_, names)| names.split(' '));
    let width = names.map(str::len).max().unwrap_or_default();
    let row = |name: &str| {
        // The client-only build hides the node's commands.
        let command = root.find_subcommand(name).filter(|it| !it.is_hide_set())?;
        let summary = command.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {summary}\n"))
    };
    let groups = groups.iter().filter_map(|(heading, names)| {
        let rows: String = names.split(' ').filter_map(row).collect();
        (!rows.is_empty()).then(|| format!("  {header}[{heading}]{header:#}\n{rows}"))
    });
    let groups = groups.collect::<Vec<_>>().join("  \n");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{groups}\n{footer}"
    );
    root.help_template(template)
}
