//! The instructions shown when the demo is ready. Every command in them can be pasted into a shell.

use std::fmt::Write;
use std::time::Duration;

use cli_base::error::CommandError;
use model::shell;

use super::bad_change::BadChanges;
use super::deployment::{Deployment, write};
use super::layout::Layout;

/// The file that points a shell at the demo.
pub(crate) const ENVIRONMENT_FILE: &str = "env.sh";
/// The file with the commands that the live screen has no space for.
pub(crate) const TOUR_FILE: &str = "more.txt";
/// Commands for the sample keys, each with its comment.
pub(crate) const KEY_COMMANDS: [(&str, &str); 3] = [
    ("skein put shop/banner 'Free shipping'", "write a key"),
    ("skein get shop/banner", "read it, even after a kill"),
    ("skein kv history shop/banner", "see its earlier values"),
];

/// The text that is printed once, without a terminal.
pub(crate) fn welcome(
    deployment: &Deployment,
    leader: usize,
    bad_changes: &BadChanges,
    elapsed: Duration,
) -> String {
    let layout = deployment.layout();
    let (mut nodes, mut keys) = (String::new(), String::new());
    // Writing to a String cannot fail.
    for (index, node) in layout.nodes.iter().enumerate() {
        let proxy = format!("http://{}", layout.web(index));
        let admin = format!("http://{}", node.admin);
        let (name, store) = (&node.name, node.client);
        let _ = writeln!(nodes, "  {name:<5} {proxy:<24} {admin:<30} {store}");
    }
    for (command, comment) in KEY_COMMANDS {
        let _ = writeln!(keys, "  {command:<40} # {comment}");
    }
    // The dashboard and the suggested request must survive the suggested kill.
    let follower = usize::from(leader == 0);
    format!(
        "
Dashboard: http://{admin}/ui

A three-node mesh is ready ({seconds:.1} s), and has some traffic.

  node  proxy                    admin                          store
{nodes}
Try this in another terminal:

{environment}
{keys}  skein ui --edit                          # the dashboard, with the keys

  curl {web:<35} # prints the upstream's name
{tour}
  # kill the leader, check that the others keep serving, then restart it
  kill -9 {pid}; sleep 5; skein status; skein get shop/banner
  skein node --config {bootstrap}

Press Ctrl-C to stop everything except nodes that you started yourself.
Addresses and process ids: {manifest}
",
        admin = layout.nodes[follower].admin,
        seconds = elapsed.as_secs_f64(),
        environment = environment(layout, "  "),
        web = layout.web(follower),
        tour = tour(layout, bad_changes),
        pid = deployment.pids()[leader].unwrap_or_default(),
        bootstrap = shell::path(&layout.nodes[leader].bootstrap),
        manifest = layout.manifest_path().display(),
    )
}

/// Writes the files that the live screen refers to.
pub(crate) fn write_files(layout: &Layout, bad_changes: &BadChanges) -> Result<(), CommandError> {
    write(&layout.dir.join(ENVIRONMENT_FILE), &environment(layout, ""))?;
    write(&layout.dir.join(TOUR_FILE), &tour(layout, bad_changes))
}

fn environment(layout: &Layout, indent: &str) -> String {
    let skein = std::env::current_exe().unwrap_or_else(|_| "skein".into());
    format!(
        "{indent}export SKEIN_ENDPOINTS={}\n{indent}alias skein={}\n",
        layout.endpoint_urls(),
        // The shell parses an alias again when it is used.
        shell::word(shell::path(&skein).as_bytes())
    )
}

fn tour(layout: &Layout, bad_changes: &BadChanges) -> String {
    let nodes = (0..layout.nodes.len()).map(|node| layout.web(node).to_string());
    format!(
        "  skein status
  skein top
  skein explain http://{web}/

  # see which of the recent requests a mistyped route would fail
  skein apply -f {typo} --dry-run

  # send all traffic to a dead cluster: the change stops at one node, and reverts
  skein apply -f {dead_cluster} --rollout -m 'Move the shop to checkout'
  skein config history

  # exceed a rate limit of 5 requests a minute, which the three nodes share
  for i in 1 2 3; do for node in {nodes}; do curl $node/limited; done; done

  # shift most traffic to green on all three nodes, without a restart
  sed 's/blue: [0-9]*, green: [0-9]*/blue: 10, green: 90/' {config} | skein apply -f - --wait
",
        web = layout.web(0),
        typo = shell::path(&bad_changes.typo),
        dead_cluster = shell::path(&bad_changes.dead_cluster),
        nodes = nodes.collect::<Vec<_>>().join(" "),
        config = shell::path(&layout.config),
    )
}
