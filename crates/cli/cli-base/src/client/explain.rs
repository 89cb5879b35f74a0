//! Asks one node to explain a request, as an administrator or as a team.

use control_api::MESSAGE_BYTES_MAX;
use control_api::report::views_client::ViewsClient;
use control_api::report::{Parameter, QueryRequest};
use control_api::v1;
use control_api::v1::mesh_client::MeshClient;
use mesh_report::view::{Explain, ViewName};
use store_client::CallChannel;
use tonic::{Code, Status};

/// `Mesh.Explain` needs permission to read all config. A team gets its part from the view.
pub(super) async fn call(
    channel: CallChannel,
    request: v1::ExplainRequest,
) -> Result<v1::ExplainResponse, Status> {
    let query = query(&request);
    let mut mesh = MeshClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let denial = match mesh.explain(request).await {
        Err(status) if status.code() == Code::PermissionDenied => status,
        result => return Ok(result?.into_inner()),
    };
    let mut views = ViewsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let json = match views.query(query).await {
        Err(status) if status.code() == Code::PermissionDenied => {
            return Err(denial);
        }
        result => result?.into_inner().json,
    };
    let view: Explain = serde_json::from_slice(&json)
        .map_err(|error| Status::internal(format!("failed to decode the response: {error}")))?;
    Ok(v1::ExplainResponse {
        json: view.explanation.to_string().into(),
        answered_by: view.origin.reported_by,
    })
}

fn query(request: &v1::ExplainRequest) -> QueryRequest {
    let parameter = |name: &str, value: &str| Parameter {
        name: name.to_owned(),
        value: value.to_owned(),
    };
    let mut parameters = vec![
        parameter("url", &request.url),
        parameter("host", &request.host),
        parameter("method", &request.method),
    ];
    for v1::Header { name, value } in &request.headers {
        parameters.push(if name.starts_with(':') {
            // The only pseudo-header is the address of `--client-ip`.
            parameter("client_ip", value)
        } else {
            parameter("header", &format!("{name}: {value}"))
        });
    }
    QueryRequest {
        view: ViewName::Explain.to_string(),
        parameters,
    }
}
