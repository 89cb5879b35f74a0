//! Distributed tracing: trace headers, spans, and their export with OTLP or to Zipkin.
//!
//! A worker starts a [`Trace`] for each request and records finished spans in its [`SpanBuffer`].
//! Full buffers pass through a bounded queue to the [`Exporter`]'s thread, which encodes and sends
//! them. A worker never waits: if the queue is full, spans are dropped and counted.
//!
//! Each module imports only from those above it in this table:
//!
//! | module | contents |
//! |---|---|
//! | `context` | trace and span ids, and their hexadecimal form |
//! | `propagation` | W3C and B3 headers, and the sampling decision |
//! | `batch` | the compact form in which workers record spans |
//! | `conventions` | the names, attributes and status of spans |
//! | `queue` | the workers' buffers, the queue and the counters |
//! | `export` | the thread, the encoders and retries |

mod batch;
mod context;
mod conventions;
mod export;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod propagation;
mod queue;
mod retry_info;
#[cfg(test)]
mod testing;

pub use context::SpanContext;
pub use conventions::{AttemptSpan, Exchange, FilterReply, RequestSpan};
pub use export::{Exporter, check_collector};
pub use propagation::Trace;
pub use queue::{SpanBuffer, SpanCounts, SpanQueue};
