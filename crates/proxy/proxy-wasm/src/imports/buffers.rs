//! Host functions for bodies and the plugin's configuration.

use crate::abi::{Direction, Status};
use crate::guest::{Guest, HostResult};
use crate::state::State;
use crate::state::buffer::Buffer;

const REQUEST_BODY: u32 = 0;
const RESPONSE_BODY: u32 = 1;
const CALL_BODY: u32 = 4;
const VM_CONFIGURATION: u32 = 6;
const PLUGIN_CONFIGURATION: u32 = 7;
/// The last buffer type of the ABI.
const FOREIGN_FUNCTION_ARGUMENTS: u32 = 8;

pub(super) fn get_bytes(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [buffer, start, size_max, data_out, size_out] = arguments;
    guest.return_bytes(data_out, size_out, |_, state, out| {
        let rest = find(state, buffer)?
            .get(start as usize..)
            .unwrap_or_default();
        out.extend_from_slice(&rest[..rest.len().min(size_max as usize)]);
        Ok(())
    })
}

pub(super) fn get_status(guest: &mut Guest<'_>, arguments: [u32; 3]) -> HostResult {
    let [buffer, size_out, flags_out] = arguments;
    let size = find(guest.state(), buffer)?.len();
    guest.write_u32(size_out, size as u32)?;
    guest.write_u32(flags_out, 0)
}

pub(super) fn set_bytes(guest: &mut Guest<'_>, arguments: [u32; 5]) -> HostResult {
    let [buffer, start, replaced, data, size] = arguments;
    let (start, replaced) = (start as usize, replaced as usize);
    let (memory, state) = guest.split();
    let (data, bytes_max) = (memory.read(data, size)?, state.plugin.body_bytes_max());
    let body = body(state, buffer)?;
    let tail = body.bytes().len().saturating_sub(start);
    if body.bytes().len() - replaced.min(tail) + data.len() > bytes_max {
        return Err(Status::BadArgument.into());
    }
    memory.charge(tail / 4);
    body.splice(start, replaced, data);
    Ok(())
}

fn find(state: &mut State, buffer: u32) -> Result<&[u8], Status> {
    match buffer {
        CALL_BODY => Ok(&state.call_response.as_ref().ok_or(Status::NotFound)?.body),
        VM_CONFIGURATION => Ok(state.plugin.settings.vm_config.as_bytes()),
        PLUGIN_CONFIGURATION => Ok(state.plugin.settings.config.as_bytes()),
        _ => Ok(body(state, buffer)?.bytes()),
    }
}

fn body(state: &mut State, buffer: u32) -> Result<&mut Buffer, Status> {
    let direction = match buffer {
        REQUEST_BODY => Direction::Request,
        RESPONSE_BODY => Direction::Response,
        _ if buffer <= FOREIGN_FUNCTION_ARGUMENTS => return Err(Status::NotFound),
        _ => return Err(Status::BadArgument),
    };
    let body = (state.stream()).and_then(|stream| stream.message(direction).body.as_mut());
    body.ok_or(Status::NotFound)
}
