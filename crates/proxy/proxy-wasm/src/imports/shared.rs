//! Host functions for shared data, shared queues and metrics.

use crate::abi::Status;
use crate::guest::{Guest, HostResult};
use crate::shared::metrics::MetricType;

pub(super) fn get_data(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [key, key_size, value_out, size_out, cas_out] = arguments;
    let cas = guest.return_bytes(value_out, size_out, |memory, state, out| {
        let entry = state.plugin.shared.data().get(memory.read(key, key_size)?);
        let entry = entry.ok_or(Status::NotFound)?;
        out.extend_from_slice(&entry.value);
        Ok(entry.cas)
    })?;
    guest.write_u32(cas_out, cas)
}

pub(super) fn set_data(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [key, key_size, value, value_size, cas] = arguments;
    let (memory, state) = guest.split();
    let (key, value) = (memory.read(key, key_size)?, memory.read(value, value_size)?);
    Ok(state.plugin.shared.data().set(key, value, cas)?)
}

pub(super) fn register_queue(guest: &mut Guest<'_>, [name, size, id_out]: [u32; 3]) -> HostResult {
    let (memory, state) = guest.split();
    let name = memory.read(name, size)?;
    let id = state
        .plugin
        .shared
        .queues()
        .register(name, &state.mailbox)?;
    guest.write_u32(id_out, id)
}

/// The VM id is ignored, because a plugin reaches only its own queues.
pub(super) fn resolve_queue(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [_, _, name, size, id_out] = arguments;
    let (memory, state) = guest.split();
    let id = state
        .plugin
        .shared
        .queues()
        .resolve(memory.read(name, size)?);
    guest.write_u32(id_out, id.ok_or(Status::NotFound)?)
}

pub(super) fn enqueue(guest: &mut Guest<'_>, [id, item, size]: [u32; 3]) -> HostResult {
    let (memory, state) = guest.split();
    let item = memory.read(item, size)?;
    Ok(state.plugin.shared.queues().enqueue(id, item)?)
}

pub(super) fn dequeue(guest: &mut Guest<'_>, [id, item_out, size_out]: [u32; 3]) -> HostResult {
    guest.return_bytes(item_out, size_out, |_, state, out| {
        *out = state.plugin.shared.queues().dequeue(id)?.into();
        Ok(())
    })
}

pub(super) fn define_metric(guest: &mut Guest<'_>, arguments: [u32; 4]) -> HostResult {
    let [metric_type, name, size, id_out] = arguments;
    let metric_type = match metric_type {
        0 => MetricType::Counter,
        1 => MetricType::Gauge,
        2 => MetricType::Histogram,
        _ => return Err(Status::BadArgument.into()),
    };
    let (memory, state) = guest.split();
    let id = (state.plugin.metrics).define(metric_type, memory.read(name, size)?);
    guest.write_u32(id_out, id)
}

pub(super) fn increment_metric(guest: &mut Guest<'_>, arguments: (u32, u64)) -> HostResult {
    let (id, delta) = arguments;
    Ok((guest.state().plugin.metrics).increment(id, delta.cast_signed())?)
}

pub(super) fn record_metric(guest: &mut Guest<'_>, arguments: (u32, u64)) -> HostResult {
    let (id, value) = arguments;
    Ok(guest.state().plugin.metrics.record(id, value)?)
}

pub(super) fn get_metric(guest: &mut Guest<'_>, [id, value_out]: [u32; 2]) -> HostResult {
    let value = guest.state().plugin.metrics.get(id)?;
    guest.write_u64(value_out, value)
}
