//! Reads `google.rpc.RetryInfo`, with which a gRPC collector throttles its clients.

use std::time::Duration;

use prost::Message;

/// `google.rpc.Status`.
#[derive(Message)]
struct Status {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<Delay>,
}

/// `google.protobuf.Duration`.
#[derive(Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// The delay in an encoded `google.rpc.Status`, if that has a `RetryInfo`.
pub(crate) fn retry_delay(status: &[u8]) -> Option<Duration> {
    let mut details = Status::decode(status).ok()?.details.into_iter();
    let detail = details.find(|it| it.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let info = RetryInfo::decode(&detail.value[..]).ok()?;
    let Delay { seconds, nanos } = info.retry_delay.unwrap_or_default();
    Some(Duration::new(
        seconds.try_into().unwrap_or(0),
        nanos.try_into().unwrap_or(0),
    ))
}
