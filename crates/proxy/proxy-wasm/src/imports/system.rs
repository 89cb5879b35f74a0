//! Host functions for logs, the clock and the timer.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::abi::Status;
use crate::guest::{Guest, HostResult};
use crate::state::Timer;
use crate::state::log::{LEVELS, enabled_level};

pub(super) fn log(guest: &mut Guest<'_>, [level, message, size]: [u32; 3]) -> HostResult {
    let level = *LEVELS.get(level as usize).ok_or(Status::BadArgument)?;
    let (memory, state) = guest.split();
    let names = state.plugin.names.as_ref();
    state.log.write(names, level, memory.read(message, size)?);
    Ok(())
}

pub(super) fn get_log_level(guest: &mut Guest<'_>, [level_out]: [u32; 1]) -> HostResult {
    guest.write_u32(level_out, enabled_level())
}

pub(super) fn get_current_time(guest: &mut Guest<'_>, [time_out]: [u32; 1]) -> HostResult {
    guest.write_u64(time_out, unix_time().as_nanos() as u64)
}

pub(super) fn set_tick_period(guest: &mut Guest<'_>, [millis]: [u32; 1]) -> HostResult {
    let (state, period) = (guest.state(), Duration::from_millis(millis.into()));
    state.timer = (millis > 0).then(|| Timer {
        period,
        next: Instant::now() + period,
    });
    state.mailbox.wake.notify_one();
    Ok(())
}

pub(super) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
