//! The screen shown when the demo is ready. Every command on it can be pasted into a shell.

use std::fmt::Write;
use std::time::Duration;

use super::bad_change::BadChanges;
use super::layout::Layout;

/// The welcome screen.
pub(crate) fn welcome(
    layout: &Layout,
    pids: &[Option<u32>],
    bad_changes: &BadChanges,
    elapsed: Duration,
) -> String {
    let skein = std::env::current_exe()
        .map_or_else(|_| "skein".to_owned(), |path| path.display().to_string());
    // With the scheme, commands do not use the credentials of the user's current login.
    let endpoints = format!("http://{}", layout.endpoints().join(",http://"));
    let dir = layout.dir.display();
    let web = layout.web(0);
    let mut text = format!(
        "\nDashboard: http://{}/ui\n\nA three-node mesh is ready ({:.1} s), and has some traffic.\n\n",
        layout.nodes[0].admin,
        elapsed.as_secs_f64()
    );
    let mut line = |args: std::fmt::Arguments<'_>| {
        // Writing to a String cannot fail.
        let _ = text.write_fmt(args);
        text.push('\n');
    };
    line(format_args!(
        "  node  proxy                    admin                          store"
    ));
    for (index, node) in layout.nodes.iter().enumerate() {
        let traffic = format!("http://{}", layout.web(index));
        let admin = format!("http://{}", node.admin);
        line(format_args!(
            "  {:<5} {traffic:<24} {admin:<30} {}",
            node.name, node.client
        ));
    }
    line(format_args!("\nTry this in another terminal:\n"));
    line(format_args!("  export SKEIN_ENDPOINTS={endpoints}"));
    line(format_args!("  alias skein={skein}\n"));
    line(format_args!(
        "  curl {web}                 # prints the upstream's name"
    ));
    line(format_args!("  skein status"));
    line(format_args!("  skein top"));
    line(format_args!("  skein explain http://{web}/"));
    line(format_args!("\n{}", rollout_hint(bad_changes)));
    line(format_args!("\n{}", rate_limit_hint(layout)));
    line(format_args!(
        "\n  # shift most traffic to green on all three nodes, without a restart"
    ));
    line(format_args!(
        "  sed 's/blue: [0-9]*, green: [0-9]*/blue: 10, green: 90/' {} | skein apply -f - --wait",
        layout.config.display()
    ));
    line(format_args!(
        "\n  # kill a node, check that the others keep serving, then restart it"
    ));
    // The first node serves the dashboard.
    let pid = pids.last().copied().flatten().unwrap_or_default();
    line(format_args!("  kill -9 {pid}; sleep 5; skein status"));
    line(format_args!(
        "  skein node --config {}",
        layout.nodes[layout.nodes.len() - 1].bootstrap.display()
    ));
    line(format_args!(
        "\nPress Ctrl-C to stop everything except nodes that you started yourself.\nAddresses \
         and process ids: {dir}/demo.json"
    ));
    text
}

fn rate_limit_hint(layout: &Layout) -> String {
    let nodes = (0..layout.nodes.len()).map(|node| layout.web(node).to_string());
    format!(
        "  # exceed a rate limit of 5 requests a minute, which the three nodes share\n  \
         for i in 1 2 3; do for node in {}; do curl $node/limited; done; done",
        nodes.collect::<Vec<_>>().join(" ")
    )
}

fn rollout_hint(bad_changes: &BadChanges) -> String {
    format!(
        "  # see which of the recent requests a mistyped route would fail\n  \
         skein apply -f {} --dry-run\n\n  \
         # send all traffic to a dead cluster: the change stops at one node, and reverts\n  \
         skein apply -f {} --rollout -m 'Move the shop to checkout'\n  skein config history",
        bad_changes.typo.display(),
        bad_changes.dead_cluster.display()
    )
}
