//! Per-method call metrics, with the names and labels that etcd exports.
//!
//! Only registered methods are counted, so a client cannot create new series.

mod body;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use foldhash::fast::RandomState;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use tonic::{Code, Status};

use self::body::{CountedRequest, CountedResponse, Handling};
use crate::service::{Answering, Call, Handler};

/// Status codes by number, spelled as grpc-go spells them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Prometheus' default buckets, in seconds.
const BUCKETS: [f64; 12] = [
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    f64::INFINITY,
];

/// A method whose calls are counted.
#[derive(Debug, Clone)]
pub struct MethodInfo {
    /// The service's full name, `package.Service`.
    pub service: String,
    /// The method's name.
    pub name: String,
    /// Whether the client sends a stream.
    pub client_streams: bool,
    /// Whether the server sends a stream.
    pub server_streams: bool,
}

/// The counters of a set of methods. Clones share the counters.
#[derive(Debug, Clone)]
pub struct CallMetrics(Arc<Methods>);

#[derive(Debug)]
struct Methods {
    in_order: Vec<Arc<Method>>,
    by_path: HashMap<String, Arc<Method>, RandomState>,
}

#[derive(Debug, Default)]
struct Method {
    service: String,
    name: String,
    kind: &'static str,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    /// The message that distinguishes an overload from the other uses of `ResourceExhausted`.
    overload_message: String,
    overloads: AtomicU64,
    received: Traffic,
    sent: Traffic,
    buckets: [AtomicU64; BUCKETS.len()],
    handling_micros: AtomicU64,
}

/// The messages of one direction.
#[derive(Debug, Default)]
struct Traffic {
    messages: AtomicU64,
    bytes: AtomicU64,
}

/// A metric that is read from one counter of each method.
struct Family {
    name: &'static str,
    help: &'static str,
    counter: fn(&Method) -> &AtomicU64,
}

const PER_METHOD: [Family; 3] = [
    Family {
        name: "grpc_server_started",
        help: "Calls started",
        counter: |method| &method.started,
    },
    Family {
        name: "grpc_server_msg_received",
        help: "Request messages received",
        counter: |method| &method.received.messages,
    },
    Family {
        name: "grpc_server_msg_sent",
        help: "Response messages sent",
        counter: |method| &method.sent.messages,
    },
];

const SUMMED: [Family; 2] = [
    Family {
        name: "etcd_network_client_grpc_received_bytes",
        help: "Bytes of request messages received from clients",
        counter: |method| &method.received.bytes,
    },
    Family {
        name: "etcd_network_client_grpc_sent_bytes",
        help: "Bytes of response messages sent to clients",
        counter: |method| &method.sent.bytes,
    },
];

impl CallMetrics {
    /// Counters for `methods`, all at zero. `overload` is the `ResourceExhausted` of a server that
    /// is too busy. Any other refuses a request that exceeds a limit, which is the client's error.
    pub fn new(methods: impl IntoIterator<Item = MethodInfo>, overload: &Status) -> Self {
        let method = |info| Arc::new(Method::new(info, overload));
        let in_order: Vec<_> = methods.into_iter().map(method).collect();
        let by_path = in_order.iter().map(|method| {
            let path = format!("/{}/{}", method.service, method.name);
            (path, Arc::clone(method))
        });
        let by_path = by_path.collect();
        Self(Arc::new(Methods { in_order, by_path }))
    }

    /// The unary calls that have ended, and those of them that failed through no fault of the client.
    pub fn unary_totals(&self) -> (u64, u64) {
        use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unknown};
        let failures = [Unknown, DeadlineExceeded, Internal, Unavailable, DataLoss];
        let unary = || self.0.in_order.iter().filter(|it| it.kind == "unary");
        let failed = unary().flat_map(|it| failures.map(|code| load(&it.handled[code as usize])));
        (
            unary().flat_map(|it| &it.handled).map(load).sum(),
            failed.chain(unary().map(|it| load(&it.overloads))).sum(),
        )
    }

    /// Counts a call of the method at `path` that has ended, and that no handler has counted.
    pub fn record(&self, path: &str, error: Option<&Status>, took: Duration) {
        let Some(method) = self.0.by_path.get(path) else {
            return;
        };
        method.started.fetch_add(1, Ordering::Relaxed);
        if let Some(status) = error {
            method.count_overload(status);
        }
        method.finish(error.map_or(Code::Ok, Status::code), took);
    }

    /// Wraps `handler` so that its calls are counted.
    pub fn counting(&self, handler: impl Handler) -> Arc<dyn Handler> {
        let metrics = self.clone();
        Arc::new(Counting { metrics, handler })
    }
}

struct Counting<A> {
    metrics: CallMetrics,
    handler: A,
}

impl<A: Handler> Handler for Counting<A> {
    fn handle(&self, call: Call) -> Answering {
        let Some(method) = self.metrics.0.by_path.get(call.uri().path()) else {
            return self.handler.handle(call);
        };
        let handling = Handling::start(Arc::clone(method));
        let call = call.map(|body| CountedRequest::wrap(body, Arc::clone(method)));
        let responding = self.handler.handle(call);
        Box::pin(async move { CountedResponse::wrap(responding.await, handling) })
    }
}

impl Method {
    fn new(info: MethodInfo, overload: &Status) -> Self {
        Self {
            overload_message: overload.message().to_owned(),
            service: info.service,
            name: info.name,
            kind: match (info.client_streams, info.server_streams) {
                (false, false) => "unary",
                (true, false) => "client_stream",
                (false, true) => "server_stream",
                (true, true) => "bidi_stream",
            },
            ..Self::default()
        }
    }

    fn count_overload(&self, status: &Status) {
        if status.code() == Code::ResourceExhausted && status.message() == self.overload_message {
            self.overloads.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn finish(&self, code: Code, took: Duration) {
        self.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        let bucket = BUCKETS.partition_point(|bound| *bound < took.as_secs_f64());
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.handling_micros.fetch_add(micros, Ordering::Relaxed);
    }

    fn labels(&self) -> [(&str, &str); 3] {
        [
            ("grpc_method", &self.name),
            ("grpc_service", &self.service),
            ("grpc_type", self.kind),
        ]
    }

    /// All codes appear with the first call, so that `rate()` sees the first error.
    fn encode_handled(&self, family: &mut MetricEncoder<'_>) -> fmt::Result {
        let codes = if self.was_called() { CODES.len() } else { 1 };
        let [method, service, kind] = self.labels();
        for (code, count) in CODES.iter().zip(&self.handled).take(codes) {
            let labels = [("grpc_code", *code), method, service, kind];
            encode_count(family.encode_family(&labels)?, load(count))?;
        }
        Ok(())
    }

    fn encode_times(&self, family: &mut MetricEncoder<'_>) -> fmt::Result {
        let counts = self.buckets.iter().map(load);
        let buckets: Vec<(f64, u64)> = BUCKETS.into_iter().zip(counts).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let seconds = Duration::from_micros(load(&self.handling_micros)).as_secs_f64();
        let labels = self.labels();
        let mut series = family.encode_family(&labels)?;
        series.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)
    }

    fn was_called(&self) -> bool {
        load(&self.started) > 0
    }
}

impl Collector for CallMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let methods = &self.0.in_order;
        for it in PER_METHOD {
            let mut family =
                encoder.encode_descriptor(it.name, it.help, None, MetricType::Counter)?;
            for method in methods {
                let count = load((it.counter)(method));
                encode_count(family.encode_family(&method.labels())?, count)?;
            }
        }
        for it in SUMMED {
            let sum = methods.iter().map(|method| load((it.counter)(method)));
            let series = encoder.encode_descriptor(it.name, it.help, None, MetricType::Counter)?;
            encode_count(series, sum.sum())?;
        }
        let (name, help) = ("grpc_server_handled", "Calls completed, by status code");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for method in methods {
            method.encode_handled(&mut family)?;
        }
        let name = "grpc_server_handling_seconds";
        let help = "Time from the start of a call to the end of its response";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        let mut called = methods.iter().filter(|method| method.was_called());
        called.try_for_each(|method| method.encode_times(&mut family))
    }
}

fn encode_count(mut series: MetricEncoder<'_>, count: u64) -> fmt::Result {
    series.encode_counter::<NoLabelSet, u64, u64>(&count, None)
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
