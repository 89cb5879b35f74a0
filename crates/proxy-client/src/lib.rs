//! The HTTP client for the proxy's own requests.
