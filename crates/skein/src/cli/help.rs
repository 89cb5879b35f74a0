//! The layout of `--help`: the groups of commands.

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

/// Replaces the list of commands with one that has headings, which clap does not offer.
///
/// The list stays one indented block in which only commands start with a letter, for programs that
/// read the commands from the help.
pub(super) fn group_commands(root: Command) -> Command {
    let styles = root.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let lengths = root.get_subcommands().map(|it| it.get_name().len());
    let width = lengths.max().unwrap_or_default();
    let row = |name: &str| {
        // The client-only build hides the node's commands.
        let command = root.find_subcommand(name).filter(|it| !it.is_hide_set())?;
        let summary = command.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {summary}\n"))
    };
    let groups = GROUPS.iter().map(|(heading, names)| {
        let rows: String = names.split(' ').filter_map(row).collect();
        format!("  {header}[{heading}]{header:#}\n{rows}")
    });
    let groups = groups.collect::<Vec<_>>().join("  \n");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{groups}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(template)
}
