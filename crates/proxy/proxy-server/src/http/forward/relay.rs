//! Copies a response body from the upstream to the client, with back-pressure.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::net::timer::Progress;
use crate::protocol::grpc;
use crate::protocol::io::{BodySink, BodySource};
use crate::protocol::message::{BodyError, Step};

/// Why relaying a body failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayError {
    /// The upstream's connection failed, or its body is malformed.
    Upstream,
    /// The upstream reset the stream.
    UpstreamReset,
    /// The client accepts no more data.
    Client,
}

impl From<BodyError> for RelayError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Reset => Self::UpstreamReset,
            _ => Self::Upstream,
        }
    }
}

/// Copies a response body. The queued response head is sent together with its first bytes. Returns
/// the `grpc-status` of the trailers, if any.
pub(crate) async fn relay(
    upstream: &mut impl BodySource,
    client: &mut impl BodySink,
    progress: &Progress,
) -> Result<Option<u16>, RelayError> {
    loop {
        match upstream.step() {
            Ok(Step::Data(count)) => {
                let sent = client.forward(upstream, count).await;
                sent.map_err(|_| RelayError::Client)?;
                progress.has_response_data.set(true);
                // If data is always available, this is the only place that records progress.
                if !upstream.is_finished() {
                    progress.mark();
                }
            }
            Ok(Step::Pending) => {
                client.flush().await.map_err(|_| RelayError::Client)?;
                wait_for_data(upstream, client, progress).await?;
            }
            Ok(Step::End) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let trailers = upstream.take_trailers();
    let status = trailers.as_ref().and_then(grpc::status);
    let finished = client.finish(trailers).await;
    finished.map_err(|_| RelayError::Client)?;
    Ok(status)
}

/// Waits for more of the body, and fails if the sink closes first.
pub(super) async fn wait_for_data(
    upstream: &mut impl BodySource,
    client: &mut impl BodySink,
    progress: &Progress,
) -> Result<(), RelayError> {
    progress.mark();
    progress.quiet.update(|count| count + 1);
    let mut filling = pin!(upstream.fill());
    let filled = poll_fn(|cx| {
        if let Poll::Ready(filled) = filling.as_mut().poll(cx) {
            return Poll::Ready(filled.map_err(RelayError::from));
        }
        client.poll_closed(cx).map(|()| Err(RelayError::Client))
    })
    .await;
    progress.quiet.update(|count| count - 1);
    progress.mark();
    filled
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http_head::HeaderList;
    use tokio::time::Instant;

    use super::*;
    use crate::http::forward::discard::Discard;

    /// A body whose next byte is always available.
    struct AlwaysReady(usize);

    impl BodySource for AlwaysReady {
        fn step(&mut self) -> Result<Step, BodyError> {
            Ok(match self.0 {
                0 => Step::End,
                _ => Step::Data(1),
            })
        }

        async fn fill(&mut self) -> Result<(), BodyError> {
            unreachable!("data is always available")
        }

        fn data(&self, count: usize) -> &[u8] {
            &b"x"[..count]
        }

        fn consume(&mut self, count: usize) {
            self.0 -= count;
        }

        fn take(&mut self, count: usize) -> Bytes {
            self.consume(count);
            Bytes::from_static(b"x")
        }

        fn is_finished(&self) -> bool {
            self.0 == 0
        }

        fn take_trailers(&mut self) -> Option<HeaderList> {
            None
        }
    }

    #[tokio::test]
    async fn records_progress_for_a_body_that_never_blocks() {
        let began = Instant::now();
        let progress = Progress::new(began);
        relay(&mut AlwaysReady(2), &mut Discard, &progress)
            .await
            .unwrap();
        assert!(progress.deadline(Duration::ZERO) > began);
    }
}
