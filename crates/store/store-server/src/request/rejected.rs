//! Reports a rejected call to its observer, with the request that no service will read.

use std::time::Duration;

use bytes::Bytes;
use rpc::Call;
use tonic::Status;

/// A larger request is not reported. Its sender may be anonymous.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How long the rejection waits for the request.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports a call whose encoded request `read` returns.
pub(crate) async fn report_with<F>(call: Call, status: &Status, read: impl FnOnce(Call) -> F)
where
    F: Future<Output = Option<Bytes>>,
{
    if let Some(observer) = rpc::observer(call.extensions()).cloned()
        && observer.rejected(status)
        && let Ok(Some(message)) = Box::pin(tokio::time::timeout(READ_TIMEOUT, read(call))).await
    {
        observer.request(&message);
    }
}

/// Reports a gRPC call.
pub(crate) async fn report(call: Call, status: &Status) {
    let read = |call| async { Some(rpc::peek_request(call, MESSAGE_BYTES_MAX).await.ok()?.1) };
    report_with(call, status, read).await;
}
