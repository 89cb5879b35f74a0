//! Counters in shared data. Each worker has its own instance of the module, and so its own
//! variables; shared data is common to all workers of a node.

use proxy_wasm::traits::Context;
use proxy_wasm::types::Status;

/// The number of timer ticks.
pub(crate) const TICKS: &str = "showcase.ticks";
/// The number of requests for `/count`.
pub(crate) const VISITS: &str = "showcase.visits";

pub(crate) fn read(context: &impl Context, key: &str) -> u64 {
    decode(context.get_shared_data(key).0)
}

/// Adds one and returns the result. Compare-and-swap detects a concurrent update by another worker,
/// except for the write that creates the key.
pub(crate) fn increment(context: &impl Context, key: &str) -> u64 {
    loop {
        let (value, version) = context.get_shared_data(key);
        let next = decode(value) + 1;
        let result = context.set_shared_data(key, Some(&next.to_le_bytes()), version);
        if result != Err(Status::CasMismatch) {
            return next;
        }
    }
}

fn decode(value: Option<Vec<u8>>) -> u64 {
    let bytes = value.and_then(|value| value.try_into().ok());
    bytes.map_or(0, u64::from_le_bytes)
}
