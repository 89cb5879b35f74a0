//! The calls of the store's `Keys` service.

use store_api::keyspb::keys_client::KeysClient;
use store_client::{CallChannel, Client, ClientError};
use tonic::{Code, Response, Status};

const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Sends `request` with `call`, to the first endpoint that responds.
pub(super) async fn read<R: Clone, T, F>(
    store: &Client,
    request: R,
    call: impl Fn(KeysClient<CallChannel>, R) -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let reading = store.read(|channel| {
        let client = KeysClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        call(client, request.clone())
    });
    Ok(Box::pin(reading).await?.into_inner())
}

/// The error for a request that is refused without asking the store.
pub(super) fn invalid(message: impl Into<String>) -> ClientError {
    ClientError::Answered {
        code: Code::InvalidArgument,
        message: message.into(),
        reason: None,
    }
}
