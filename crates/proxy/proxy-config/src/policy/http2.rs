//! The stream limit and flow-control windows of HTTP/2 connections.

use std::fmt;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::units::Size;

const DEFAULT_STREAMS: u32 = 1024;
/// nghttp2, and so Node, closes a connection after a burst of 1,000 resets. Clients can cancel all of
/// a connection's streams at once, after the 100 resets at which it is replaced.
const DEFAULT_CLUSTER_STREAMS: u32 = 900;
const DEFAULT_INITIAL_WINDOW: u32 = 256 << 10;
const DEFAULT_MAX_WINDOW: u32 = 16 << 20;
const STREAMS: RangeInclusive<u32> = 1..=65_536;
/// From the protocol's default to the largest share of a worker's budget.
const WINDOWS: RangeInclusive<Size> = Size(64 << 10)..=Size(32 << 20);

/// HTTP/2 settings. A change applies to new connections.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Http2Spec {
    /// The maximum number of concurrent streams on one connection, 1 to 65536. A cluster opens
    /// another connection at this limit, or at the endpoint's if that is lower.
    ///
    /// Default: `1024`, or `900` for a Cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_concurrent_streams: Option<u32>,
    /// The flow-control window that each stream starts with, 64KiB to 32MiB. Every stream whose
    /// reader stalls can hold this much memory, in addition to the worker's budget.
    ///
    /// Default: `256KiB`, or `max_stream_window_size` if that is smaller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_stream_window_size: Option<Size>,
    /// The size up to which a stream's window grows while it limits the transfer, 64KiB to 32MiB.
    /// The growth of all windows comes from a budget of 128MiB per worker.
    ///
    /// Default: `16MiB`, or `initial_stream_window_size` if that is larger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_stream_window_size: Option<Size>,
}

impl Http2Spec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            max_concurrent_streams,
            initial_stream_window_size: initial,
            max_stream_window_size: max,
        } = *self;
        at.field("max_concurrent_streams")
            .in_range(max_concurrent_streams, STREAMS);
        at.field("initial_stream_window_size")
            .in_range(initial, WINDOWS);
        let at_max = at.field("max_stream_window_size");
        at_max.in_range(max, WINDOWS);
        at_max.reject_if(
            initial.zip(max).is_some_and(|(initial, max)| max < initial),
            "smaller than `initial_stream_window_size`; raise it, or remove one of them",
        );
    }

    pub(crate) fn compile_for_cluster(&self) -> Http2Options {
        Http2Options {
            max_concurrent_streams: self
                .max_concurrent_streams
                .unwrap_or(DEFAULT_CLUSTER_STREAMS),
            ..self.compile()
        }
    }

    pub(crate) fn compile(&self) -> Http2Options {
        let Self {
            max_concurrent_streams,
            initial_stream_window_size: initial,
            max_stream_window_size: max,
        } = *self;
        let max = max.map_or(DEFAULT_MAX_WINDOW, |size| size.0 as u32);
        let default_initial = DEFAULT_INITIAL_WINDOW.min(max);
        let initial = initial.map_or(default_initial, |size| size.0 as u32);
        Http2Options {
            max_concurrent_streams: max_concurrent_streams.unwrap_or(DEFAULT_STREAMS),
            initial_stream_window: initial,
            max_stream_window: max.max(initial),
        }
    }
}

/// The HTTP/2 settings of a listener or a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Http2Options {
    /// The maximum number of concurrent streams on one connection.
    pub max_concurrent_streams: u32,
    /// The window that each stream starts with, in bytes.
    pub initial_stream_window: u32,
    /// The size up to which it grows, in bytes.
    pub max_stream_window: u32,
}

impl Http2Options {
    /// The options of a cluster that sets none. [`Self::default`] has those of a listener.
    pub fn cluster_default() -> Self {
        Http2Spec::default().compile_for_cluster()
    }
}

impl Default for Http2Options {
    fn default() -> Self {
        Http2Spec::default().compile()
    }
}

impl fmt::Display for Http2Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "HTTP/2 stream limit {} with windows of {} to {}",
            self.max_concurrent_streams,
            Size(self.initial_stream_window.into()),
            Size(self.max_stream_window.into())
        )
    }
}
