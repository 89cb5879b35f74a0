//! The constants and encodings of the proxy-wasm ABI.

pub(crate) mod pairs;

/// The id of the plugin's root context. Every other context is a request.
pub(crate) const ROOT_CONTEXT: u32 = 1;

/// What a host function returns instead of `OK`, which is 0.
///
/// The Rust SDK panics on a status that it does not expect from a function, so each function
/// returns only those that the specification lists for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    NotFound = 1,
    BadArgument = 2,
    InvalidMemoryAccess = 6,
    Empty = 7,
    CasMismatch = 8,
    InternalFailure = 10,
    Unimplemented = 12,
}

/// What a WASI function returns instead of `SUCCESS`, which is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Errno {
    BadDescriptor = 8,
    Fault = 21,
    Invalid = 28,
    NotImplemented = 52,
    NotSupported = 58,
}

/// The half of an HTTP exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Request,
    Response,
}

/// The export that takes the place of a module's start section.
pub(crate) const START_SECTION_EXPORT: &str = "skein:start";

macro_rules! callbacks {
    ($($variant:ident = $name:expr, $parameters:literal, $default:expr;)*) => {
        /// A function that a module may export.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Callback {
            $($variant,)*
        }

        impl Callback {
            /// In the order of their discriminants.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant),*];

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            pub(crate) fn parameters(self) -> usize {
                match self {
                    $(Self::$variant => $parameters,)*
                }
            }

            /// The result if the module does not export it; `None` if it has no result.
            pub(crate) fn default_result(self) -> Option<u32> {
                match self {
                    $(Self::$variant => $default,)*
                }
            }
        }
    };
}

callbacks! {
    StartSection = START_SECTION_EXPORT, 0, None;
    Initialize = "_initialize", 0, None;
    Main = "main", 2, Some(0);
    Start = "_start", 0, None;
    ContextCreate = "proxy_on_context_create", 2, None;
    VmStart = "proxy_on_vm_start", 2, Some(1);
    Configure = "proxy_on_configure", 2, Some(1);
    RequestHeaders = "proxy_on_request_headers", 3, Some(0);
    RequestBody = "proxy_on_request_body", 3, Some(0);
    RequestTrailers = "proxy_on_request_trailers", 2, Some(0);
    ResponseHeaders = "proxy_on_response_headers", 3, Some(0);
    ResponseBody = "proxy_on_response_body", 3, Some(0);
    ResponseTrailers = "proxy_on_response_trailers", 2, Some(0);
    HttpCallResponse = "proxy_on_http_call_response", 5, None;
    Tick = "proxy_on_tick", 1, None;
    QueueReady = "proxy_on_queue_ready", 2, None;
    Log = "proxy_on_log", 1, None;
    Done = "proxy_on_done", 1, Some(1);
    Delete = "proxy_on_delete", 1, None;
}

/// The arguments of a callback, padded with zeros. The first is a context id.
pub(crate) type Arguments = [u32; 5];

/// The segments of a property's path. SDKs differ in whether the last one ends with a NUL.
pub(crate) fn path_segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    trim_path(path).split(|byte| *byte == 0)
}

/// A property's path without a final NUL.
pub(crate) fn trim_path(path: &[u8]) -> &[u8] {
    path.strip_suffix(b"\0").unwrap_or(path)
}
