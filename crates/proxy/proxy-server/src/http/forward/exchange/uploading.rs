//! Keeps a request body moving while its exchange waits for something else.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::http::forward::upload::UploadError;

/// The upload, which is polled alongside whatever else the exchange awaits.
pub(super) struct Uploading<'a, U> {
    /// `None` once the upstream accepts no more data. It may still respond.
    pub(super) upload: Option<Pin<&'a mut U>>,
}

impl<U: Future<Output = UploadError>> Uploading<'_, U> {
    /// Awaits `work` while the upload continues. Fails if the body is rejected or the client
    /// disconnects, which `poll_disconnect` may detect as well.
    pub(super) fn alongside<F: Future>(
        &mut self,
        mut work: Pin<&mut F>,
        mut poll_disconnect: impl FnMut(&mut Context<'_>) -> Poll<()>,
    ) -> impl Future<Output = Result<F::Output, UploadError>> {
        poll_fn(move |cx| {
            if let Some(upload) = &mut self.upload
                && let Poll::Ready(error) = upload.as_mut().poll(cx)
            {
                match error {
                    UploadError::Upstream => self.upload = None,
                    error => return Poll::Ready(Err(error)),
                }
            }
            if let Poll::Ready(output) = work.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            poll_disconnect(cx).map(|()| Err(UploadError::Disconnected))
        })
    }
}
