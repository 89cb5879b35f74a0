//! Reads the start of a request body in advance, for the filters that decide by it.

use std::pin::pin;

use bytes::BytesMut;
use proxy_config::decision::Rejection;
use proxy_filters::BodyChunk;

use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::{Timeout, within};
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::{BodyError, Framing, Step};

/// Why the start of a body could not be read.
pub(crate) enum PrefixError {
    Disconnected,
    Reply(Box<LocalReply>),
}

impl From<ReplyReason> for PrefixError {
    fn from(reason: ReplyReason) -> Self {
        Self::Reply(LocalReply::error(reason))
    }
}

/// Reads until the body ends or more than `bytes` have arrived, and keeps that in `context`.
pub(crate) async fn read_prefix<W: ResponseWriter>(
    context: &mut RequestContext<'_>,
    client: &mut Client<'_, W>,
    body: &mut impl RequestBody,
    bytes: usize,
) -> Result<(), PrefixError> {
    let limit = context.route.limits.body.unwrap_or(u64::MAX);
    match context.framing {
        Framing::Empty => return Ok(()),
        Framing::Length(length) if length > limit => {
            return Err(ReplyReason::Rejected(Rejection::BodyTooLarge).into());
        }
        _ => {}
    }
    let (state, is_untouched) = (context.upload, body.is_untouched());
    let reading = async {
        let mut data = BytesMut::new();
        let mut is_last = false;
        while !is_last && data.len() <= bytes {
            match body.step()? {
                Step::Data(count) => {
                    data.extend_from_slice(body.data(count));
                    body.consume(count);
                }
                Step::Pending => {
                    body.fill().await?;
                    state.progress.mark();
                }
                Step::End => is_last = true,
            }
        }
        Ok(BodyChunk {
            data: data.freeze(),
            is_last,
            trailers: is_last.then(|| body.take_trailers()).flatten(),
        })
    };
    let prefix = read_ahead(context, client, is_untouched, reading).await?;
    context.filter_data_mut().body_prefix = Some(prefix);
    Ok(())
}

/// Runs `reading` within the request's deadlines, after any 100 Continue that the client waits for.
pub(crate) async fn read_ahead<W: ResponseWriter, T>(
    context: &mut RequestContext<'_>,
    client: &mut Client<'_, W>,
    is_untouched: bool,
    reading: impl Future<Output = Result<T, BodyError>>,
) -> Result<T, PrefixError> {
    context.was_delayed = true;
    let (state, deadlines) = (context.upload, &context.deadlines);
    let owes_continue = context.expects_continue() && is_untouched;
    let reading = async {
        if owes_continue && !state.has_sent_continue.replace(true) {
            let sent = client.writer.send_continue().await;
            sent.map_err(|_| BodyError::Truncated)?;
        }
        reading.await
    };
    match within(client.timer, || deadlines.before_response(), pin!(reading)).await {
        Ok(Ok(read)) => Ok(read),
        Ok(Err(BodyError::Malformed(why))) => Err(ReplyReason::InvalidBody(why).into()),
        Ok(Err(_)) => Err(PrefixError::Disconnected),
        Err(Timeout::Drain) => Err(ReplyReason::Drained.into()),
        Err(Timeout::Request) => Err(ReplyReason::RequestTimeout.into()),
        Err(_) => Err(ReplyReason::BodyTimeout.into()),
    }
}
