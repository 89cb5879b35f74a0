//! The host functions, by the names that modules import them with.
//!
//! Each takes its arguments as an array, in the order of the specification. An argument whose name
//! ends in `_out` is the address for a result.

mod buffers;
mod calls;
mod contexts;
mod maps;
mod properties;
mod shared;
mod system;
mod wasi;

use wasmi::{Caller, Func, FuncType, Store, Val, ValType};

use crate::abi::{Errno, Status};
use crate::guest::{Guest, HostError, HostResult};
use crate::state::State;

/// The function for an import, if there is one. Its type may differ from `expected`.
pub(crate) fn resolve(
    store: &mut Store<State>,
    module: &str,
    name: &str,
    expected: &FuncType,
) -> Option<Func> {
    match (module, name) {
        ("env", "emscripten_notify_memory_growth") => Some(Func::wrap(store, |_: u32| {})),
        ("env", _) => proxy_function(store, name.strip_prefix("proxy_")?),
        ("wasi_snapshot_preview1" | "wasi_unstable", _) => wasi_function(store, name, expected),
        _ => None,
    }
}

fn proxy_function(store: &mut Store<State>, name: &str) -> Option<Func> {
    let fault = Status::InvalidMemoryAccess as u32;
    let host = Binder { store, fault };
    Some(match name {
        "log" => host.bind(system::log),
        "get_log_level" => host.bind(system::get_log_level),
        "get_current_time_nanoseconds" => host.bind(system::get_current_time),
        "set_tick_period_milliseconds" => host.bind(system::set_tick_period),
        "set_effective_context" => host.bind(contexts::set_effective_context),
        "done" => host.bind(contexts::done),
        "continue_stream" => host.bind(contexts::continue_stream),
        "close_stream" => host.bind(contexts::close_stream),
        "send_local_response" => host.bind(contexts::send_local_response),
        "get_buffer_bytes" => host.bind(buffers::get_bytes),
        "get_buffer_status" => host.bind(buffers::get_status),
        "set_buffer_bytes" => host.bind(buffers::set_bytes),
        "get_header_map_size" => host.bind(maps::get_size),
        "get_header_map_pairs" => host.bind(maps::get_pairs),
        "set_header_map_pairs" => host.bind(maps::set_pairs),
        "get_header_map_value" => host.bind(maps::get_value),
        "add_header_map_value" => host.bind(maps::add_value),
        "replace_header_map_value" => host.bind(maps::replace_value),
        "remove_header_map_value" => host.bind(maps::remove_value),
        "get_property" => host.bind(properties::get),
        "set_property" => host.bind(properties::set),
        "http_call" => host.bind(calls::http_call),
        "get_status" => host.bind(calls::get_status),
        "get_shared_data" => host.bind(shared::get_data),
        "set_shared_data" => host.bind(shared::set_data),
        "register_shared_queue" => host.bind(shared::register_queue),
        "resolve_shared_queue" => host.bind(shared::resolve_queue),
        "enqueue_shared_queue" => host.bind(shared::enqueue),
        "dequeue_shared_queue" => host.bind(shared::dequeue),
        "define_metric" => host.bind(shared::define_metric),
        "increment_metric" => host.bind(shared::increment_metric),
        "record_metric" => host.bind(shared::record_metric),
        "get_metric" => host.bind(shared::get_metric),
        // Not supported. These are the statuses that SDKs return to the plugin instead of aborting.
        "grpc_call" => host.constant(12, Status::InternalFailure as u32),
        "grpc_stream" => host.constant(9, Status::InternalFailure as u32),
        "grpc_send" => host.constant(4, Status::NotFound as u32),
        "grpc_cancel" | "grpc_close" => host.constant(1, Status::NotFound as u32),
        "call_foreign_function" => host.constant(6, Status::NotFound as u32),
        _ => return None,
    })
}

fn wasi_function(store: &mut Store<State>, name: &str, expected: &FuncType) -> Option<Func> {
    let fault = Errno::Fault as u32;
    let host = Binder { store, fault };
    Some(match name {
        "fd_write" => host.bind(wasi::fd_write),
        "fd_fdstat_get" => host.bind(wasi::fd_fdstat_get),
        "clock_time_get" => host.bind(wasi::clock_time_get),
        "clock_res_get" => host.bind(wasi::clock_res_get),
        "random_get" => host.bind(wasi::random_get),
        "environ_sizes_get" => host.bind(wasi::environ_sizes_get),
        "environ_get" => host.bind(wasi::environ_get),
        "args_sizes_get" => host.bind(wasi::args_sizes_get),
        "poll_oneoff" => host.bind(wasi::poll_oneoff),
        "args_get" => host.constant(2, 0),
        "sched_yield" => host.constant(0, 0),
        "proc_exit" => Func::wrap(host.store, wasi::proc_exit),
        // Runtimes import file and socket functions whether or not the plugin uses them.
        _ if expected.results() != [ValType::I32] => return None,
        _ if name.starts_with("fd_") => host.stub(expected.clone(), Errno::BadDescriptor as u32),
        _ => host.stub(expected.clone(), Errno::NotImplemented as u32),
    })
}

/// Turns a host function into a function of one store.
struct Binder<'a> {
    store: &'a mut Store<State>,
    /// The code for an address that is out of bounds.
    fault: u32,
}

impl Binder<'_> {
    fn bind<P: Parameters>(self, function: fn(&mut Guest<'_>, P) -> HostResult) -> Func {
        P::bind(self, function)
    }

    /// A function with this many `i32` parameters that only returns `code`.
    fn constant(self, parameters: usize, code: u32) -> Func {
        let signature = FuncType::new(vec![ValType::I32; parameters], [ValType::I32]);
        self.stub(signature, code)
    }

    fn stub(self, signature: FuncType, code: u32) -> Func {
        Func::new(self.store, signature, move |caller, _, results| {
            Guest::run(caller, self.fault, |_| Err(HostError::Code(code)))?;
            results.fill(Val::I32(code.cast_signed()));
            Ok(())
        })
    }
}

/// The parameters of a host function: an array if all are `i32`, and otherwise a tuple.
trait Parameters: Sized {
    fn bind(binder: Binder<'_>, function: fn(&mut Guest<'_>, Self) -> HostResult) -> Func;
}

macro_rules! parameters {
    ($count:literal: $($name:ident)*) => {
        parameters!([u32; $count], [$($name),*], $($name: u32),*);
    };
    ($type:ty, $all:expr, $($name:ident: $wasm:ty),*) => {
        impl Parameters for $type {
            fn bind(binder: Binder<'_>, function: fn(&mut Guest<'_>, Self) -> HostResult) -> Func {
                let Binder { store, fault } = binder;
                Func::wrap(store, move |caller: Caller<'_, State>, $($name: $wasm),*| {
                    Guest::run(caller, fault, |guest| function(guest, $all))
                })
            }
        }
    };
}

parameters!(0:);
parameters!(1: a);
parameters!(2: a b);
parameters!(3: a b c);
parameters!(4: a b c d);
parameters!(5: a b c d e);
parameters!(8: a b c d e f g h);
parameters!(10: a b c d e f g h i j);
parameters!((u32, u64), (a, b), a: u32, b: u64);
parameters!((u32, u64, u32), (a, b, c), a: u32, b: u64, c: u32);
