//! `skein explain`: shows how a node would route a request, without sending it.
//!
//! The node evaluates its active config; this module only formats the result.

use std::io::{self, Write};
use std::net::IpAddr;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report, escape};
use control_api::v1;
use proxy_inspect::explain::{ExplainRequest, ExplainRequestError, Explanation};
use serde::Serialize;

/// Show how a request would be routed, without sending it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein explain http://shop.example.com:8080/api/items
  skein explain http://127.0.0.1:8080/api --host shop.example.com -H 'x-tenant: blue' --node n2")]
pub struct Explain {
    /// URL to explain: http(s)://HOST:PORT/PATH, tcp://, udp:// or tls://HOST:PORT, or /PATH for
    /// the first HTTP listener
    #[arg(value_parser = url)]
    url: String,
    /// Host header [default: the host of the URL]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Request header; repeatable
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE", value_parser = header)]
    headers: Vec<v1::Header>,
    /// Address of the client [default: from a trusted x-forwarded-for header, or unknown]
    #[arg(long, value_name = "IP")]
    client_ip: Option<IpAddr>,
    /// Request method
    #[arg(long, value_name = "METHOD", default_value = "GET")]
    method: String,
    /// Name of the node to query [default: the first endpoint that responds]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

/// Validates the URL with the same parser as the node.
fn url(text: &str) -> Result<String, ExplainRequestError> {
    ExplainRequest::get(text).map(|_| text.to_owned())
}

/// Parses `name: value`.
fn header(text: &str) -> Result<v1::Header, String> {
    let (name, value) = text.split_once(':').ok_or("expected `name: value`")?;
    let (name, value) = (name.trim().to_owned(), value.trim().to_owned());
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("expected `name: value`, with no spaces in the name".to_owned());
    }
    Ok(v1::Header { name, value })
}

impl MeshCommand for Explain {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let client = self.client_ip.map(|ip| v1::Header {
            name: ExplainRequest::CLIENT_IP_HEADER.to_owned(),
            value: ip.to_string(),
        });
        let request = v1::ExplainRequest {
            url: self.url,
            host: self.host.unwrap_or_default(),
            headers: self.headers.into_iter().chain(client).collect(),
            method: self.method,
        };
        let response = session.explain(self.node.as_deref(), request).await?;
        let node = response.answered_by;
        let explanation = serde_json::from_slice(&response.json).map_err(|error| {
            CommandError::failed(format!(
                "failed to decode the response of {node}: {error}; check that it runs the same \
                 release"
            ))
        })?;
        output.show(&ExplainReport { node, explanation })
    }
}

/// The result of `explain`.
#[derive(Serialize)]
struct ExplainReport {
    node: String,
    #[serde(flatten)]
    explanation: Explanation,
}

impl Report for ExplainReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "node {}", self.node)?;
        let text = escaped(&self.explanation).to_string();
        out.write_all(text.trim_end().as_bytes())?;
        writeln!(out)
    }
}

/// Escapes every string, so that a newline in a value cannot be mistaken for layout.
fn escaped(explanation: &Explanation) -> Explanation {
    let mut inline = |text: String| escape::inline(&text).into_owned();
    let escaped =
        serde_json::to_value(explanation).map(|value| escape::map_strings(value, &mut inline));
    // A field that validates its text may reject the backslash of an escape sequence.
    let escaped = escaped.and_then(serde_json::from_value);
    escaped.unwrap_or_else(|_| explanation.clone())
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn headers_are_name_and_value() {
        let parsed = header("x-tenant: blue: dark").unwrap();
        assert_eq!((&*parsed.name, &*parsed.value), ("x-tenant", "blue: dark"));
        assert_eq!(header("x-empty:").unwrap().value, "");
        for bad in ["x-tenant", ": v", "a b: c"] {
            assert!(header(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_report_names_the_node_in_text_and_json() {
        let explanation = json!({
            "config_revision": 5, "method": "GET", "host": "a.test", "path": "/x",
            "listener": {"name": "edge", "bind": "0.0.0.0:80", "protocol": "http", "strict_sni": false},
            "virtual_host": null, "tried": [], "omitted_routes": 0, "chosen": null,
            "outcome": "404: no virtual host of this listener serves a.test",
        });
        let mut expected = explanation.clone();
        expected["node"] = json!("n2");
        let explanation = serde_json::from_value(explanation).unwrap();
        let (text, json) = rendered(&ExplainReport {
            node: "n2".into(),
            explanation,
        });
        assert_eq!(json, expected);
        assert!(
            text.starts_with("node n2\nGET /x for host a.test\n"),
            "{text}"
        );
        assert!(text.ends_with("(config revision 5)\n"), "{text}");
    }
}
