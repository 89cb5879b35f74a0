//! A response's body on its way from the upstream to the client.
//!
//! Owns the copying from one end to the other. Reads no more than the client takes.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::net::timer::Progress;
use crate::protocol::grpc;
use crate::protocol::http1::{BodyError, Step};
use crate::protocol::io::{BodySink, BodySource};

/// Why a response body did not come through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayError {
    /// The upstream broke off.
    Upstream,
    /// It reset the stream.
    UpstreamReset,
    /// The client takes no more.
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

/// Copies a response body; what is pending at the client (the head) goes with its first bytes. Tells
/// the status that the trailers of a call of gRPC have.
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
                // Where more is always at hand, this alone tells that it flows.
                if !upstream.is_finished() {
                    progress.mark();
                }
            }
            Ok(Step::Pending) => {
                client.flush().await.map_err(|_| RelayError::Client)?;
                progress.mark();
                wait_for_data(upstream, client).await?;
                progress.mark();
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

/// Waits for more of the body, or for the client to take no more.
pub(crate) async fn wait_for_data(
    upstream: &mut impl BodySource,
    client: &mut impl BodySink,
) -> Result<(), RelayError> {
    let mut more = pin!(upstream.fill());
    poll_fn(|cx| {
        if let Poll::Ready(more) = more.as_mut().poll(cx) {
            return Poll::Ready(more.map_err(RelayError::from));
        }
        client.poll_closed(cx).map(|()| Err(RelayError::Client))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http::HeaderMap;
    use tokio::time::Instant;

    use super::*;
    use crate::http::forward::mirror::Nobody;

    /// A body of which more is always at hand.
    struct AlwaysReady(usize);

    impl BodySource for AlwaysReady {
        fn step(&mut self) -> Result<Step, BodyError> {
            Ok(match self.0 {
                0 => Step::End,
                _ => Step::Data(1),
            })
        }

        async fn fill(&mut self) -> Result<(), BodyError> {
            unreachable!("nobody has to wait for it")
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

        fn take_trailers(&mut self) -> Option<HeaderMap> {
            None
        }
    }

    #[tokio::test]
    async fn what_never_has_to_be_waited_for_does_not_stand_still() {
        let began = Instant::now();
        let progress = Progress::new(began);
        relay(&mut AlwaysReady(2), &mut Nobody, &progress)
            .await
            .unwrap();
        assert!(progress.deadline(Duration::ZERO) > began);
    }
}
