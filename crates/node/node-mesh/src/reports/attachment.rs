//! An agent's end of `Reporting.Attach`: a stream on which it sends its report when the server asks.

use control_api::report::ReportReply;
use control_api::report::reporting_client::ReportingClient;
use futures_util::TryStreamExt as _;
use rpc::Session;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::local::LocalReports;

/// The calls of one server that are served at once, so that checkups and replays delay no report.
const CALLS_MAX: usize = 16;

/// Responds to the calls of the server at `session` until the stream ends.
pub async fn attach(session: Session, local: &LocalReports) -> Result<(), Status> {
    let (replies, outgoing) = mpsc::channel(1);
    let mut client = ReportingClient::new(session);
    let response = client.attach(ReceiverStream::new(outgoing)).await?;
    let (calls, replies) = (response.into_inner(), &replies);
    let served = calls.try_for_each_concurrent(CALLS_MAX, |call| async move {
        let mut reply = ReportReply {
            id: call.id,
            ..ReportReply::default()
        };
        match local.respond(call.parts).await {
            Ok(report) => reply.report = report,
            Err(error) => reply.error = format!("it {error}"),
        }
        replies
            .send(reply)
            .await
            .map_err(|_| Status::cancelled("the stream is closed"))
    });
    served.await
}
