//! The resources of the host that all guests use together.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

/// Memory usage of this process in bytes. Memory that is shared within the process counts once.
pub(crate) fn memory() -> Result<u64> {
    let file = "/proc/self/smaps_rollup";
    let text = fs::read_to_string(file).context(file)?;
    let line = text.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kib: u64 = kib
        .context("the host does not report the memory usage")?
        .parse()?;
    Ok(kib << 10)
}

/// CPU time that this process has used.
pub(crate) fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default()
}
