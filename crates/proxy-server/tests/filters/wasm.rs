//! Tests of `wasm` through the proxy.
