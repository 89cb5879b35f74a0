//! Host functions for headers and trailers.

use crate::abi::Status;
use crate::abi::pairs::{self, Pair};
use crate::guest::{Guest, HostResult, Reader};
use crate::state::State;
use crate::state::fields::Fields;

const REQUEST_HEADERS: u32 = 0;
const REQUEST_TRAILERS: u32 = 1;
const RESPONSE_HEADERS: u32 = 2;
const RESPONSE_TRAILERS: u32 = 3;
const GRPC_INITIAL_METADATA: u32 = 4;
const GRPC_TRAILING_METADATA: u32 = 5;
const CALL_HEADERS: u32 = 6;
const CALL_TRAILERS: u32 = 7;

/// The fuel for each pair of a map that a plugin passes in.
const PAIR_COST: usize = 100;

pub(super) fn get_size(guest: &mut Guest<'_>, [map, size_out]: [u32; 2]) -> HostResult {
    let (memory, state) = guest.split();
    let size = find(memory, state, map)?.map_or(0, |fields| fields.bytes());
    guest.write_u32(size_out, size as u32)
}

pub(super) fn get_pairs(guest: &mut Guest<'_>, [map, data_out, size_out]: [u32; 3]) -> HostResult {
    guest.return_bytes(data_out, size_out, |memory, state, out| {
        if let Some(fields) = find(memory, state, map)? {
            pairs::encode(fields.pairs(), out);
        }
        Ok(())
    })
}

pub(super) fn set_pairs(guest: &mut Guest<'_>, [map, data, size]: [u32; 3]) -> HostResult {
    let (memory, state) = guest.split();
    let mut pairs = read_pairs(memory, data, size)?;
    for (name, _) in &mut pairs {
        *name = canonical(map, name);
    }
    Ok(writable(memory, state, map)?.replace_all(&pairs)?)
}

pub(super) fn get_value(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [map, name, name_size, value_out, size_out] = arguments;
    guest.return_bytes(value_out, size_out, |memory, state, out| {
        let name = canonical(map, memory.read(name, name_size)?);
        let value = find(memory, state, map)?.and_then(|fields| fields.get(name));
        out.extend_from_slice(value.ok_or(Status::NotFound)?);
        Ok(())
    })
}

pub(super) fn add_value(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [map, name, name_size, value, value_size] = arguments;
    let (memory, state) = guest.split();
    let name = canonical(map, memory.read(name, name_size)?);
    Ok(writable(memory, state, map)?.add(name, memory.read(value, value_size)?)?)
}

pub(super) fn replace_value(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [map, name, name_size, value, value_size] = arguments;
    let (memory, state) = guest.split();
    let name = canonical(map, memory.read(name, name_size)?);
    Ok(writable(memory, state, map)?.replace(name, memory.read(value, value_size)?)?)
}

pub(super) fn remove_value(guest: &mut Guest<'_>, [map, name, name_size]: [u32; 3]) -> HostResult {
    let (memory, state) = guest.split();
    let name = canonical(map, memory.read(name, name_size)?);
    writable(memory, state, map)?.remove(name);
    Ok(())
}

/// Reads a serialized map.
pub(super) fn read_pairs(memory: Reader<'_>, data: u32, size: u32) -> HostResult<Vec<Pair<'_>>> {
    let pairs = pairs::decode(memory.read(data, size)?).ok_or(Status::BadArgument)?;
    // Adding a pseudo-header searches the whole map.
    let pseudo = pairs.iter().filter(|(name, _)| is_searched(name)).count();
    memory.charge(pairs.len() * (PAIR_COST + pseudo));
    Ok(pairs)
}

fn is_searched(name: &[u8]) -> bool {
    canonical(REQUEST_HEADERS, name).starts_with(b":")
}

/// Reads the serialized headers of a new request.
pub(super) fn read_request_headers(memory: Reader<'_>, data: u32, size: u32) -> HostResult<Fields> {
    let mut fields = Fields::default();
    for (name, value) in read_pairs(memory, data, size)? {
        fields.add(canonical(REQUEST_HEADERS, name), value)?;
    }
    Ok(fields)
}

/// As in Envoy, `host` is another name for `:authority`.
fn canonical(map: u32, name: &[u8]) -> &[u8] {
    match map == REQUEST_HEADERS && name.eq_ignore_ascii_case(b"host") {
        true => b":authority",
        false => name,
    }
}

/// `None` if the map does not exist at this point of the request.
fn find<'s>(
    memory: Reader<'_>,
    state: &'s mut State,
    map: u32,
) -> Result<Option<&'s mut Fields>, Status> {
    let fields = match map {
        REQUEST_HEADERS => state.stream().and_then(|it| it.request.headers.as_mut()),
        REQUEST_TRAILERS => state.stream().and_then(|it| it.request.trailers.as_mut()),
        RESPONSE_HEADERS => state.stream().and_then(|it| it.response.headers.as_mut()),
        RESPONSE_TRAILERS => state.stream().and_then(|it| it.response.trailers.as_mut()),
        CALL_HEADERS => state.call_response.as_mut().map(|it| &mut it.headers),
        CALL_TRAILERS => state.call_response.as_mut().map(|it| &mut it.trailers),
        GRPC_INITIAL_METADATA | GRPC_TRAILING_METADATA => None,
        _ => return Err(Status::BadArgument),
    };
    Ok(fields.inspect(|fields| memory.charge(fields.search_cost())))
}

fn writable<'s>(
    memory: Reader<'_>,
    state: &'s mut State,
    map: u32,
) -> Result<&'s mut Fields, Status> {
    let fields = find(memory, state, map)?.filter(|_| map <= RESPONSE_TRAILERS);
    fields.ok_or(Status::BadArgument)
}
