//! The limits for the memory and the tables of an instance.
//!
//! wasmi's own limiter would also trap when growth merely has to wait for more fuel.

use wasmi::ResourceLimiter;
use wasmi::errors::LimiterError;

const TABLES_MAX: usize = 4;
const TABLE_ELEMENTS_MAX: usize = 500_000;

pub(crate) struct Limits {
    pub(super) memory_bytes: usize,
}

impl ResourceLimiter for Limits {
    fn memory_growing(
        &mut self,
        _: usize,
        desired: usize,
        declared: Option<usize>,
    ) -> Result<bool, LimiterError> {
        admit(desired, declared, self.memory_bytes)
    }

    fn table_growing(
        &mut self,
        _: usize,
        desired: usize,
        declared: Option<usize>,
    ) -> Result<bool, LimiterError> {
        admit(desired, declared, TABLE_ELEMENTS_MAX)
    }

    fn instances(&self) -> usize {
        1
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }

    fn memories(&self) -> usize {
        1
    }
}

/// SDKs abort when they are refused memory. Trapping at once keeps the cause.
fn admit(desired: usize, declared: Option<usize>, limit: usize) -> Result<bool, LimiterError> {
    match desired <= limit.min(declared.unwrap_or(limit)) {
        true => Ok(true),
        false => Err(LimiterError::ResourceLimiterDeniedAllocation),
    }
}
