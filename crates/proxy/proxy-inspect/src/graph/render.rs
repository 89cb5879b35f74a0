//! Renders a graph as text, DOT or Mermaid. Labels hold user input, so they are escaped.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::{Graph, GraphEdge, GraphNode, GraphNodeKind};

impl Graph {
    /// An indented tree with listeners as roots. A cluster is expanded only where it first occurs.
    pub fn to_text(&self) -> String {
        let nodes: BTreeMap<_, _> = self.nodes.iter().map(|n| (n.id.as_str(), n)).collect();
        let mut edges: BTreeMap<&str, Vec<&GraphEdge>> = BTreeMap::new();
        for edge in &self.edges {
            edges.entry(&edge.from).or_default().push(edge);
        }
        let mut written = std::collections::BTreeSet::new();
        let mut out = String::new();
        let targets: std::collections::BTreeSet<_> =
            self.edges.iter().map(|edge| edge.to.as_str()).collect();
        let roots = self
            .nodes
            .iter()
            .filter(|node| !targets.contains(node.id.as_str()));
        // Depth-first, in the order of the edges.
        for root in roots {
            let mut open = vec![(root.id.as_str(), "", 0)];
            while let Some((id, label, depth)) = open.pop() {
                let Some(node) = nodes.get(id) else { continue };
                let share = if label.is_empty() {
                    String::new()
                } else {
                    format!(" ({label})")
                };
                let _ = writeln!(out, "{}{}{share}", "  ".repeat(depth), describe(node));
                let is_first = written.insert(id);
                if is_first {
                    let next = edges.get(id).into_iter().flatten().rev();
                    open.extend(next.map(|e| (e.to.as_str(), e.label.as_str(), depth + 1)));
                }
            }
        }
        out
    }

    /// The graph in Graphviz's DOT language.
    pub fn to_dot(&self) -> String {
        let mut out = "digraph skein {\n  rankdir=LR;\n  node [shape=box];\n".to_owned();
        for node in &self.nodes {
            let label = describe(node);
            let _ = writeln!(out, "  {} [label={}];", dot(&node.id), dot(&label));
        }
        for GraphEdge {
            from, to, label, ..
        } in &self.edges
        {
            let _ = writeln!(
                out,
                "  {} -> {} [label={}];",
                dot(from),
                dot(to),
                dot(label)
            );
        }
        out + "}\n"
    }

    /// The graph as a Mermaid flowchart. Node ids are numbers, because Mermaid cannot quote ids.
    pub fn to_mermaid(&self) -> String {
        let mut out = "flowchart LR\n".to_owned();
        let mut ids = BTreeMap::new();
        for (number, node) in self.nodes.iter().enumerate() {
            ids.insert(node.id.as_str(), number);
            let label = describe(node);
            let _ = writeln!(out, "  n{number}[\"{}\"]", mermaid(&label));
        }
        for edge in &self.edges {
            let ends = (ids.get(edge.from.as_str()), ids.get(edge.to.as_str()));
            let (Some(from), Some(to)) = ends else {
                continue;
            };
            let _ = match edge.label.as_str() {
                "" => writeln!(out, "  n{from} --> n{to}"),
                label => writeln!(out, "  n{from} -- \"{}\" --> n{to}", mermaid(label)),
            };
        }
        out
    }
}

fn describe(node: &GraphNode) -> String {
    let mut text = format!("{} {}", kind_label(node), node.label);
    for (title, names) in [("skips", &node.skip_filters), ("filters", &node.filters)] {
        if !names.is_empty() {
            let _ = write!(text, " [{title}: {}]", names.join(", "));
        }
    }
    text
}

fn kind_label(node: &GraphNode) -> &'static str {
    match node.kind {
        GraphNodeKind::Listener => "listener",
        GraphNodeKind::VirtualHost => "virtual host",
        GraphNodeKind::Route => "route",
        GraphNodeKind::Cluster => "cluster",
        GraphNodeKind::Endpoint => "endpoint",
        GraphNodeKind::Secret => "secret",
    }
}

/// A quoted DOT string. Graphviz decodes entities such as `&lt;` and `&#35;` in labels.
fn dot(text: &str) -> String {
    let mut out = String::from('"');
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let next = characters.peek().copied().unwrap_or(' ');
        match character {
            '\\' | '"' => out.extend(['\\', character]),
            '&' if next == '#' || next.is_ascii_alphanumeric() => out.push_str("&amp;"),
            _ if character.is_control() => {
                out.extend(['\\'].into_iter().chain(character.escape_default()))
            }
            _ => out.push(character),
        }
    }
    out + "\""
}

/// The inside of a quoted Mermaid label. Within the quotes Mermaid still reads HTML, its own
/// entities (`#35;`), Markdown, directives (`%%`), formulas (`$$`) and `\n`.
fn mermaid(text: &str) -> String {
    let mut out = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let next = characters.peek().copied().unwrap_or(' ');
        let _ = match (character, next) {
            ('&', _) => out.write_str("&amp;"),
            ('"', _) => out.write_str("&quot;"),
            ('<', _) => out.write_str("&lt;"),
            ('>', _) => out.write_str("&gt;"),
            ('#' | '`' | '*' | '_', _) | ('%', '%') | ('$', '$') | ('\\', 'n') => {
                write!(out, "#{};", u32::from(character))
            }
            _ if character.is_control() => {
                out.write_str(&mermaid(&character.escape_default().to_string()))
            }
            _ => out.write_char(character),
        };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mermaid_labels_are_escaped() {
        assert_eq!(mermaid("a#b #quot;"), "a#35;b #35;quot;");
        assert_eq!(mermaid("`*_`"), "#96;#42;#95;#96;");
        assert_eq!(mermaid("%%{init}%% $$x$$"), "#37;%{init}#37;% #36;$x#36;$");
        assert_eq!(mermaid("a\nb\x1b"), r"a#92;nb\u{1b}");
        assert_eq!(mermaid(r"mirror 5 % ^\d+$"), r"mirror 5 % ^\d+$");
    }

    #[test]
    fn dot_labels_are_escaped() {
        assert_eq!(dot("a&lt;&#35; & b"), r#""a&amp;lt;&amp;#35; & b""#);
        assert_eq!(dot("\\N\"\n# 1\x1b"), r#""\\N\"\\n# 1\\u{1b}""#);
    }
}
