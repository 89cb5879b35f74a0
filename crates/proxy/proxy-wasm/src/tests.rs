//! Tests of the host through the filter interface, with plugins in the WebAssembly text format.

mod background;
mod http;
mod isolation;
mod loading;
mod scheduling;
mod support;
