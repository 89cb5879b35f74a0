//! The WASI preview 1 functions that language runtimes need. None reaches a file or the network.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tracing::Level;

use super::system::unix_time;
use crate::abi::Errno;
use crate::guest::{Guest, HostError, HostResult};
use crate::state::log::MESSAGE_BYTES_MAX;

const STDOUT: u32 = 1;
const STDERR: u32 = 2;
const REALTIME_CLOCK: u32 = 0;
const MONOTONIC_CLOCK: u32 = 1;
const RIGHT_TO_WRITE: u8 = 1 << 6;
/// The most buffers in one write, as in POSIX.
const VECTORS_MAX: u32 = 1024;
const RANDOM_BYTES_MAX: u32 = 64 << 10;

/// Logs standard output as `info` and standard error as `error`.
pub(super) fn fd_write(guest: &mut Guest<'_>, arguments: [u32; 4]) -> HostResult {
    let [descriptor, vectors, count, written_out] = arguments;
    let level = match descriptor {
        STDOUT => Level::INFO,
        STDERR => Level::ERROR,
        _ => return Err(Errno::BadDescriptor.into()),
    };
    if count > VECTORS_MAX {
        return Err(Errno::Invalid.into());
    }
    let (memory, state) = guest.split();
    let (mut message, mut written) = (Vec::new(), 0u32);
    let (numbers, _) = memory.read(vectors, count * 8)?.as_chunks::<4>();
    for vector in numbers.as_chunks::<2>().0 {
        let length = u32::from_le_bytes(vector[1]);
        let bytes = memory.read(u32::from_le_bytes(vector[0]), length)?;
        message.extend(bytes.iter().take(MESSAGE_BYTES_MAX - message.len()));
        written = written.saturating_add(length);
    }
    if !message.trim_ascii().is_empty() {
        state
            .log
            .write(state.plugin.names.as_ref(), level, &message);
    }
    guest.write_u32(written_out, written)
}

pub(super) fn fd_fdstat_get(guest: &mut Guest<'_>, [descriptor, stat_out]: [u32; 2]) -> HostResult {
    if !matches!(descriptor, STDOUT | STDERR) {
        return Err(Errno::BadDescriptor.into());
    }
    let mut stat = [0; 24];
    stat[8] = RIGHT_TO_WRITE;
    guest.write(stat_out, &stat)
}

pub(super) fn clock_time_get(guest: &mut Guest<'_>, arguments: (u32, u64, u32)) -> HostResult {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let (clock, _precision, time_out) = arguments;
    let time = match clock {
        REALTIME_CLOCK => unix_time(),
        // Go's runtime aborts if this clock reads 0.
        MONOTONIC_CLOCK => ORIGIN.elapsed() + Duration::from_secs(1),
        _ => return Err(Errno::NotSupported.into()),
    };
    guest.write_u64(time_out, time.as_nanos() as u64)
}

pub(super) fn clock_res_get(guest: &mut Guest<'_>, [clock, nanos_out]: [u32; 2]) -> HostResult {
    match clock {
        REALTIME_CLOCK | MONOTONIC_CLOCK => guest.write_u64(nanos_out, 1),
        _ => Err(Errno::NotSupported.into()),
    }
}

pub(super) fn random_get(guest: &mut Guest<'_>, [bytes_out, size]: [u32; 2]) -> HostResult {
    if size > RANDOM_BYTES_MAX {
        return Err(Errno::Invalid.into());
    }
    guest.split().0.charge(size as usize);
    let mut bytes = vec![0u8; size as usize];
    rand::fill(&mut bytes[..]);
    guest.write(bytes_out, &bytes)
}

pub(super) fn environ_sizes_get(guest: &mut Guest<'_>, arguments: [u32; 2]) -> HostResult {
    let [count_out, size_out] = arguments;
    let variables = variables(guest);
    guest.write_u32(count_out, variables.len() as u32)?;
    guest.write_u32(size_out, variables.iter().map(|it| it.len() as u32).sum())
}

pub(super) fn environ_get(guest: &mut Guest<'_>, arguments: [u32; 2]) -> HostResult {
    let [mut address_out, mut text_out] = arguments;
    let after = |address: u32, size| address.checked_add(size).ok_or(HostError::Fault);
    for variable in variables(guest) {
        guest.write_u32(address_out, text_out)?;
        guest.write(text_out, variable.as_bytes())?;
        address_out = after(address_out, 4)?;
        text_out = after(text_out, variable.len() as u32)?;
    }
    Ok(())
}

pub(super) fn args_sizes_get(guest: &mut Guest<'_>, [count_out, size_out]: [u32; 2]) -> HostResult {
    guest.write_u32(count_out, 0)?;
    guest.write_u32(size_out, 0)
}

/// Returns at once without events: a plugin cannot sleep, and Go's runtime aborts on an error.
pub(super) fn poll_oneoff(guest: &mut Guest<'_>, [_, _, _, count_out]: [u32; 4]) -> HostResult {
    guest.write_u32(count_out, 0)
}

pub(super) fn proc_exit(status: i32) -> Result<(), wasmi::Error> {
    Err(wasmi::Error::i32_exit(status))
}

fn variables(guest: &mut Guest<'_>) -> Vec<String> {
    let (memory, state) = guest.split();
    let variables = state.plugin.settings.environment.iter();
    variables
        .map(|(name, value)| format!("{name}={value}\0"))
        .inspect(|variable| memory.charge(100 + variable.len()))
        .collect()
}
