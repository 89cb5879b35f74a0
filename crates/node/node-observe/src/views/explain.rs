//! The `explain` view.

use control_api::v1;
use mesh_report::scope::Scope;
use mesh_report::view::{Explain, ViewError};
use proxy_inspect::explain::{ExplainRequest, Explanation};
use tonic::Status;

use crate::views::context::Context;
use crate::views::parameters::Parameters;

/// Explains a request with this node's config and live state, as `Mesh.Explain` does.
pub(super) type Explainer =
    Box<dyn Fn(v1::ExplainRequest, Option<&Scope>) -> Result<Explanation, Status> + Send + Sync>;

pub(super) fn build(
    context: &Context,
    explainer: &Explainer,
    parameters: &Parameters,
    scope: Option<&Scope>,
) -> Result<Explain, ViewError> {
    let text = |name| parameters.text(name).unwrap_or_default().trim().to_owned();
    if text("url").is_empty() {
        let message = "`url` is missing; set it to a URL such as http://shop.example:8080/api";
        return Err(ViewError::Invalid(message.to_owned()));
    }
    let headers = parameters.all("header").flat_map(str::lines);
    let headers = headers.filter(|line| !line.trim().is_empty());
    let client = parameters.text("client_ip").map(|ip| v1::Header {
        name: ExplainRequest::CLIENT_IP_HEADER.to_owned(),
        value: ip.to_owned(),
    });
    let request = v1::ExplainRequest {
        url: text("url"),
        host: text("host"),
        headers: headers
            .map(header)
            .chain(client.map(Ok))
            .collect::<Result<_, _>>()?,
        method: text("method"),
    };
    let explanation = explainer(request, scope).map_err(|status| {
        ViewError::Invalid(status.message().trim_start_matches("skein: ").to_owned())
    })?;
    Ok(Explain {
        origin: context.origin.clone(),
        text: explanation.to_string(),
        explanation: explanation.to_wire(),
    })
}

fn header(line: &str) -> Result<v1::Header, ViewError> {
    let (name, value) = line.split_once(':').unwrap_or_default();
    let (name, value) = (name.trim().to_owned(), value.trim().to_owned());
    if name.is_empty() || name.contains(char::is_whitespace) {
        let message = "invalid `header`; write `name: value`, with no spaces in the name";
        return Err(ViewError::Invalid(message.to_owned()));
    }
    Ok(v1::Header { name, value })
}
