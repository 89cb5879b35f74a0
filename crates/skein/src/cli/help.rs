//! The layout of `--help`: the groups of commands, and the short form of `init` and `join`.

use clap::{Arg, Command};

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

/// The flags of `skein node` that the help of `init` and `join` shows. They accept all.
const COMMON_NODE_FLAGS: &[&str] = &[
    "config",
    "name",
    "data_dir",
    "advertise",
    "server",
    "tls_san",
    "zone",
    "label",
    "public_metrics",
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
        let summary = root.find_subcommand(name).and_then(Command::get_about);
        let summary = summary.expect("every name in GROUPS is a command with a summary");
        format!("  {literal}{name:width$}{literal:#}  {summary}\n")
    };
    let groups = GROUPS.iter().map(|(heading, names)| {
        let rows: String = names.split(' ').map(row).collect();
        format!("  {header}[{heading}]{header:#}\n{rows}")
    });
    let groups = groups.collect::<Vec<_>>().join("  \n");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{groups}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(template)
}

/// Hides the less common flags of `skein node` in the help of `init` and `join`.
pub(super) fn shorten_init_and_join(root: Command) -> Command {
    let node = root.find_subcommand("node").expect("`node` is a command");
    let node_flags: Vec<_> = node.get_arguments().map(Arg::get_id).cloned().collect();
    let shorten = |flag: Arg| {
        let id = flag.get_id();
        if node_flags.contains(id) && !COMMON_NODE_FLAGS.contains(&id.as_str()) {
            flag.hide(true)
        } else {
            flag.help_heading(None)
        }
    };
    root.mut_subcommands(|command| match command.get_name() {
        "init" | "join" => command.mut_args(shorten),
        _ => command,
    })
}
