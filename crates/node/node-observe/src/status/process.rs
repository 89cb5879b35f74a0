//! The standard Prometheus `process_*` metrics, and the limits of the process.
//!
//! They are read from `/proc` on each scrape. A metric that cannot be read is omitted.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// Collects the metrics of this process.
#[derive(Debug)]
pub(crate) struct ProcessCollector {
    pub(crate) started: SystemTime,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut put = |name, help, metric: &dyn Encode| metric.encode(&mut encoder, name, help);
        if let Some(seconds) = cpu_seconds() {
            let help = "Total user and system CPU time in seconds";
            put("process_cpu_seconds", help, &ConstCounter::new(seconds))?;
        }
        if let Some([all, resident]) = memory() {
            let help = "Resident memory size in bytes";
            put("process_resident_memory_bytes", help, &gauge(resident))?;
            let help = "Virtual memory size in bytes";
            put("process_virtual_memory_bytes", help, &gauge(all))?;
        }
        if let Ok(open) = open_descriptors() {
            let help = "Number of open file descriptors";
            put("process_open_fds", help, &gauge(open))?;
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            let help = "Maximum number of open file descriptors";
            put("process_max_fds", help, &gauge(limit))?;
        }
        if let Ok(since) = self.started.duration_since(UNIX_EPOCH) {
            let help = "Start time of the process, in seconds since the Unix epoch";
            let start = ConstGauge::new(since.as_secs_f64());
            put("process_start_time_seconds", help, &start)?;
        }
        Ok(())
    }
}

fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// A metric of any type.
trait Encode {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str) -> fmt::Result;
}

impl<M: EncodeMetric> Encode for M {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str) -> fmt::Result {
        let metric = encoder.encode_descriptor(name, help, None, self.metric_type())?;
        EncodeMetric::encode(self, metric)
    }
}

/// The virtual and resident memory sizes in bytes.
fn memory() -> Option<[u64; 2]> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = text.split(' ').map(str::parse::<u64>);
    let mut next = || Some(pages.next()?.ok()? * page_size() as u64);
    Some([next()?, next()?])
}

/// The memory that the process uses, in bytes.
pub(crate) fn resident_memory() -> Option<u64> {
    memory().map(|[_, resident]| resident)
}

fn open_descriptors() -> io::Result<u64> {
    // Do not count the descriptor that reads the directory.
    Ok(std::fs::read_dir("/proc/self/fd")?
        .count()
        .saturating_sub(1) as u64)
}

/// The share of its limit of open files that the process uses.
pub(super) fn descriptors_percent() -> Option<u64> {
    // Since Linux 6.2 the size is the count, which saves listing every connection.
    let size = std::fs::metadata("/proc/self/fd").ok().map(|it| it.len());
    let open = match size.filter(|it| *it > 0).map_or_else(open_descriptors, Ok) {
        Ok(open) => open,
        Err(error) => return lifecycle::is_exhausted(&error).then_some(100),
    };
    (open * 100).checked_div(getrlimit(Resource::Nofile).current?)
}

/// The lowest of the machine's memory, the limits of the process's cgroups, and its own limits on
/// memory, in bytes.
pub fn memory_limit() -> Option<u64> {
    let shared = lowest_memory_limit(|path| std::fs::read_to_string(path).ok());
    let own = [Resource::As, Resource::Data].map(|it| getrlimit(it).current);
    own.into_iter().flatten().chain(shared).min()
}

fn lowest_memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let memory = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total = memory
        .strip_prefix("MemTotal:")
        .and_then(|it| it.split_whitespace().next()?.parse().ok());
    let mut limits = Vec::from_iter(total.map(|kib: u64| kib << 10));
    for line in read(Path::new("/proc/self/cgroup"))
        .unwrap_or_default()
        .lines()
    {
        let (root, file, group) = match line.split_once(':').and_then(|it| it.1.split_once(":/")) {
            Some(("", group)) => ("/sys/fs/cgroup", "memory.max", group),
            Some(("memory", group)) => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let files = Path::new(group)
            .ancestors()
            .map(|it| Path::new(root).join(it).join(file));
        limits.extend(files.filter_map(|it| read(&it)?.trim().parse::<u64>().ok()));
    }
    limits.into_iter().min()
}

fn cpu_seconds() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The process name, in parentheses, may contain any character.
    let (_, fields) = text.rsplit_once(") ")?;
    let mut fields = fields.split(' ').skip(11).map(str::parse::<u64>);
    let mut next = || fields.next()?.ok();
    Some((next()? + next()?) as f64 / clock_ticks_per_second() as f64)
}

#[cfg(test)]
mod tests {
    use telemetry::Registry;

    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_all_cgroups_counts() {
        let limit = |cgroups: &str| {
            lowest_memory_limit(|path| {
                let text = match path.to_str()? {
                    "/proc/meminfo" => "MemTotal:       8 kB\nMemFree: 1 kB\n",
                    "/proc/self/cgroup" => cgroups,
                    "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                    "/sys/fs/cgroup/a/memory.max" => "4096\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "2048\n",
                    _ => return None,
                };
                Some(text.to_owned())
            })
        };
        let limits = ["0::/\n", "0::/a/b\n", "5:cpu:/a\n4:memory:/docker/x\n"].map(limit);
        assert_eq!(limits, [8192, 4096, 2048].map(Some));
    }

    #[test]
    fn exports_plausible_process_metrics() {
        let mut registry = Registry::default();
        let started = UNIX_EPOCH + std::time::Duration::from_secs(1_000);
        registry.register_collector(Box::new(ProcessCollector { started }));
        // Use enough CPU time for it to register.
        while cpu_seconds().unwrap() == 0.0 {
            std::hint::black_box((0..100_000).sum::<u64>());
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let line = line.unwrap_or_else(|| panic!("no {name} in\n{text}"));
            line.trim().parse().unwrap()
        };
        let resident = value("process_resident_memory_bytes ");
        assert!((1e6..1e11).contains(&resident), "{resident}");
        assert!(value("process_virtual_memory_bytes ") >= resident);
        assert!(value("process_cpu_seconds_total ") > 0.0);
        let open = value("process_open_fds ");
        assert!((1.0..value("process_max_fds ")).contains(&open), "{open}");
        assert_eq!(value("process_start_time_seconds "), 1_000.0);
    }
}
