//! One collector: builds its requests, sends them and retries them.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, header};
use lifecycle::Backoff;
use proxy_client::{Client, ClientOptions, Limits};
use proxy_config::compiled::{ExportProtocol, SpanExport};
use tokio::sync::watch;
use tokio::time::sleep;

use super::clock::Clock;
use super::otlp::OtlpEncoder;
use super::response::{self, ExportError, GRPC_HEADER_BYTES};
use super::zipkin::ZipkinEncoder;
use crate::batch::Span;

/// The limits of one try. The timeout is OpenTelemetry's default.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    body_bytes_max: 64 * 1024,
};
const RETRIES_MAX: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), RETRY_AFTER_MAX);
/// The longest `Retry-After` or `RetryInfo` delay that is followed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// How long the requests to a retired collector may still take.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Encoder {
    Otlp(Box<OtlpEncoder>),
    Zipkin(ZipkinEncoder),
}

/// The collector that the config names.
#[derive(Debug)]
pub(super) struct Collector {
    settings: SpanExport,
    encoder: Encoder,
    /// Created on first use, so that a CA file that is missing at first is read again.
    client: Option<Client>,
    is_retired: watch::Sender<bool>,
}

impl Collector {
    pub(super) fn new(settings: SpanExport, node: &str) -> Self {
        let resource = [
            ("service.name", &*settings.service_name),
            ("service.instance.id", node),
            ("service.version", env!("CARGO_PKG_VERSION")),
        ];
        let encoder = match settings.protocol {
            ExportProtocol::Zipkin => {
                Encoder::Zipkin(ZipkinEncoder::new(&settings.service_name, &resource[1..]))
            }
            ExportProtocol::OtlpHttp | ExportProtocol::OtlpGrpc => {
                Encoder::Otlp(Box::new(OtlpEncoder::new(&resource)))
            }
        };
        Self {
            settings,
            encoder,
            client: None,
            is_retired: watch::Sender::new(false),
        }
    }

    /// The host and port, for the log. The rest of the URL may hold a token.
    pub(super) fn address(&self) -> String {
        let authority = self.settings.url.authority();
        authority.map(ToString::to_string).unwrap_or_default()
    }

    /// Limits current and later requests to one more try, within [`GRACE_PERIOD`].
    pub(super) fn retire(&self) {
        self.is_retired.send_replace(true);
    }

    /// Encodes `spans` as one request.
    pub(super) fn prepare<'a>(
        &mut self,
        spans: impl Iterator<Item = Span<'a>>,
        clock: &Clock,
    ) -> Result<Export, ExportError> {
        let client = self.client()?;
        let body = self.encode(spans, clock);
        Ok(Export {
            client,
            request: self.request(body)?,
            protocol: self.settings.protocol,
            is_retired: self.is_retired.subscribe(),
        })
    }

    fn client(&mut self) -> Result<Client, ExportError> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let client = Client::new(ClientOptions {
            ca: self.settings.ca.clone(),
            http2: self.settings.protocol == ExportProtocol::OtlpGrpc,
        });
        let client = client.map_err(|error| ExportError::Permanent(error.to_string()))?;
        Ok(self.client.insert(client).clone())
    }

    fn encode<'a>(&mut self, spans: impl Iterator<Item = Span<'a>>, clock: &Clock) -> Bytes {
        let is_grpc = self.settings.protocol == ExportProtocol::OtlpGrpc;
        let mut body = vec![0; if is_grpc { GRPC_HEADER_BYTES } else { 0 }];
        match &mut self.encoder {
            Encoder::Otlp(encoder) => encoder.encode(spans, clock, &mut body),
            Encoder::Zipkin(encoder) => encoder.encode(spans, clock, &mut body),
        }
        if is_grpc {
            let length = u32::try_from(body.len() - GRPC_HEADER_BYTES).unwrap_or(u32::MAX);
            body[1..GRPC_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        }
        body.into()
    }

    fn request(&self, body: Bytes) -> Result<Request<Bytes>, ExportError> {
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.settings.url.clone();
        let headers = request.headers_mut();
        headers.extend(self.settings.headers.clone());
        for (name, secret) in &self.settings.secret_headers {
            let sealed = || ExportError::Permanent(format!("failed to open the header {name}"));
            headers.insert(name, secret.value().ok_or_else(sealed)?.clone());
        }
        let content_type = match self.settings.protocol {
            ExportProtocol::OtlpHttp => "application/x-protobuf",
            ExportProtocol::OtlpGrpc => {
                headers.insert(header::TE, HeaderValue::from_static("trailers"));
                "application/grpc"
            }
            ExportProtocol::Zipkin => "application/json",
        };
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        // If the collector is behind a traced proxy, exports must not cause further spans.
        headers.insert("b3", HeaderValue::from_static("0"));
        Ok(request)
    }
}

/// Sends an export without spans, and returns whether the collector accepted it. One that works may
/// still refuse an empty export.
///
/// # Errors
/// The collector is unreachable, or refuses the path or the credentials.
pub async fn check_collector(settings: SpanExport) -> Result<bool, String> {
    let prepare = move || Collector::new(settings, "").prepare(std::iter::empty(), &Clock::now());
    let export = tokio::task::spawn_blocking(prepare)
        .await
        .map_err(|it| it.to_string())?;
    let export = export.map_err(|it| it.message().to_owned())?;
    let response = export.client.send(export.request, LIMITS).await;
    let response = response.map_err(|it| it.to_string())?;
    match response::check(export.protocol, &response) {
        Err(error) if matches!(response.status.as_u16(), 401 | 403 | 404) => {
            Err(error.message().to_owned())
        }
        result => Ok(result.is_ok()),
    }
}

/// An encoded request that has yet to be delivered.
#[derive(Debug)]
pub(super) struct Export {
    client: Client,
    request: Request<Bytes>,
    protocol: ExportProtocol,
    is_retired: watch::Receiver<bool>,
}

impl Export {
    pub(super) async fn deliver(self) -> Result<(), ExportError> {
        let grace_period = async {
            self.retired().await;
            sleep(GRACE_PERIOD).await;
        };
        tokio::select! {
            result = self.send_with_retries() => result,
            () = grace_period => Err(ExportError::Permanent("the request timed out".into())),
        }
    }

    async fn send_with_retries(&self) -> Result<(), ExportError> {
        for retry in 0..RETRIES_MAX {
            let retry_after = match self.send().await {
                Err(ExportError::Temporary { retry_after, .. }) => retry_after,
                result => return result,
            };
            tokio::select! {
                () = sleep(back_off(retry, retry_after, rand::random())) => {}
                () = self.retired() => break,
            }
        }
        self.send().await
    }

    async fn send(&self) -> Result<(), ExportError> {
        match self.client.send(self.request.clone(), LIMITS).await {
            Ok(response) => response::check(self.protocol, &response),
            // The collector has processed the request, so a retry might duplicate the spans.
            Err(error @ proxy_client::Error::BodyTooLarge) => {
                Err(ExportError::Permanent(error.to_string()))
            }
            Err(error) => Err(ExportError::Temporary {
                message: error.to_string(),
                retry_after: None,
            }),
        }
    }

    /// Returns when the collector has been retired or replaced.
    async fn retired(&self) {
        let _ = self.is_retired.clone().wait_for(|is| *is).await;
    }
}

/// The wait before retry number `retry`, from 0. `jitter` is between 0 and 1.
fn back_off(retry: u32, retry_after: Option<Duration>, jitter: f64) -> Duration {
    let exponential = BACKOFF.delay(retry, jitter);
    exponential.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_off_doubles_and_follows_the_collector_within_a_limit() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(back_off(0, None, 0.0), Duration::from_millis(250));
        assert_eq!(Some(back_off(4, None, 1.0)), seconds(8));
        assert_eq!(Some(back_off(4, seconds(0), 0.0)), seconds(4));
        assert_eq!(Some(back_off(0, seconds(20), 1.0)), seconds(20));
        assert_eq!(back_off(0, seconds(u64::MAX), 1.0), RETRY_AFTER_MAX);
    }
}
