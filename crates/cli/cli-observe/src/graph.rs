//! `skein graph`: prints the active config as a dataflow graph, rendered by `proxy-inspect`.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report, escape};
use proxy_inspect::graph::Graph;
use serde::Serialize;

/// Show the active config as a dataflow graph
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein graph
  skein graph --format dot | dot -Tsvg > mesh.svg")]
pub struct GraphCommand {
    /// Graph syntax; ignored with `-o json`
    #[arg(
        long,
        value_name = "text|dot|mermaid",
        hide_possible_values = true,
        default_value = "text"
    )]
    format: GraphFormat,
}

/// The syntax of the text output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum GraphFormat {
    /// An indented tree.
    Text,
    /// Graphviz: `| dot -Tsvg`.
    Dot,
    /// Mermaid, for Markdown.
    Mermaid,
}

impl MeshCommand for GraphCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let response = session.graph().await?;
        let graph = serde_json::from_slice(&response.json).map_err(|error| {
            let node = response.answered_by;
            CommandError::failed(format!(
                "failed to decode the graph of {node}: {error}; check that it runs the same \
                 release"
            ))
        })?;
        output.show(&GraphReport {
            graph,
            form: self.format,
        })
    }
}

/// The result of `graph`.
#[derive(Serialize)]
#[serde(transparent)]
struct GraphReport {
    graph: Graph,
    #[serde(skip)]
    form: GraphFormat,
}

impl Report for GraphReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let graph = escaped(self.graph.clone());
        let text = match self.form {
            GraphFormat::Text => graph.to_text(),
            GraphFormat::Dot => graph.to_dot(),
            GraphFormat::Mermaid => graph.to_mermaid(),
        };
        out.write_all(text.as_bytes())
    }
}

/// Escapes unprintable characters in ids and labels. Each syntax adds its own quoting afterwards.
fn escaped(mut graph: Graph) -> Graph {
    let nodes = graph
        .nodes
        .iter_mut()
        .flat_map(|node| [&mut node.id, &mut node.label]);
    let edges = graph
        .edges
        .iter_mut()
        .flat_map(|edge| [&mut edge.from, &mut edge.to, &mut edge.label]);
    for text in nodes.chain(edges) {
        *text = escape::inline(text).into_owned();
    }
    graph
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    fn report(form: GraphFormat) -> GraphReport {
        let graph = serde_json::from_value(json!({
            "nodes": [
                {"id": "listener:default/edge", "kind": "listener", "label": "edge http 0.0.0.0:80"},
                {"id": "cluster:default/web", "kind": "cluster", "label": "web"},
            ],
            "edges": [{"from": "listener:default/edge", "to": "cluster:default/web", "label": ""}],
        }));
        GraphReport {
            graph: graph.unwrap(),
            form,
        }
    }

    #[test]
    fn renders_each_syntax() {
        let text = |form| rendered(&report(form)).0;
        assert!(
            text(GraphFormat::Text).contains("\n  cluster web"),
            "{}",
            text(GraphFormat::Text)
        );
        assert!(
            text(GraphFormat::Dot).starts_with("digraph"),
            "{}",
            text(GraphFormat::Dot)
        );
        assert!(
            text(GraphFormat::Mermaid).starts_with("flowchart"),
            "{}",
            text(GraphFormat::Mermaid)
        );
    }

    #[test]
    fn json_has_nodes_and_edges_for_any_syntax() {
        let json = rendered(&report(GraphFormat::Dot)).1;
        assert_eq!(json["nodes"][1]["id"], "cluster:default/web");
        assert_eq!(json["edges"][0]["to"], "cluster:default/web");
    }
}
