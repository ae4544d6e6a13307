//! The resource usage of this process, read from `/proc` on request.
//!
//! On systems without `/proc` the figures are absent rather than zero.

use std::fs;

use parking_lot::Mutex;
use purlin_core::Instant;

use crate::shapes::ProcessCost;

/// Ticks per second in `/proc/self/stat`. The kernel ABI fixes USER_HZ at 100 on every
/// architecture this builds for (proc(5), time(7)).
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads resource usage. Keeps the previous reading to compute CPU utilisation.
#[derive(Debug, Default)]
pub(crate) struct UsageMeter {
    last: Mutex<Option<(Instant, f64, Option<f64>)>>,
}

impl UsageMeter {
    /// Reads the current usage. CPU utilisation is averaged over at least half a second, because
    /// ticks are too coarse for shorter intervals.
    pub(crate) fn read(&self, now: Instant) -> ProcessCost {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let cpu_seconds = processor_seconds();
        ProcessCost {
            rss_bytes: purlin::resident_bytes(),
            cpu_seconds,
            cpu_percent: cpu_seconds.and_then(|used| self.share(now, used)),
            threads: status_field(&status, "Threads:"),
        }
    }

    fn share(&self, now: Instant, used: f64) -> Option<f64> {
        let mut last = self.last.lock();
        match *last {
            Some((at, before, share)) => {
                let elapsed = now.saturating_since(at).as_secs_f64();
                if elapsed < 0.5 {
                    return share;
                }
                let share = Some((used - before).max(0.0) / elapsed * 100.0);
                *last = Some((now, used, share));
                share
            }
            None => {
                *last = Some((now, used, None));
                None
            }
        }
    }
}

/// The processor time that this process has used.
pub(crate) fn processor_seconds() -> Option<f64> {
    cpu_seconds(&fs::read_to_string("/proc/self/stat").ok()?)
}

/// How many files this process may have open, sockets included.
pub(crate) fn open_files_max() -> Option<usize> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

fn status_field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// User and system time, fields 14 and 15. The second field is the command in parentheses and may
/// itself hold spaces and parentheses, so counting starts after the last one.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let mut after_command = stat.get(stat.rfind(')')? + 1..)?.split_whitespace().skip(11);
    let user: u32 = after_command.next()?.parse().ok()?;
    let system: u32 = after_command.next()?.parse().ok()?;
    Some((f64::from(user) + f64::from(system)) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_in_a_command_name_do_not_shift_the_fields() {
        let stat = "7 (a ) b (c) R 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20 0 9 0 1";
        assert_eq!(cpu_seconds(stat), Some(3.0));
        assert_eq!(cpu_seconds("nonsense"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_resource_usage_of_this_process_is_readable() {
        let cost = UsageMeter::default().read(Instant::default());
        assert!(cost.rss_bytes.unwrap() > 100_000, "{cost:?}");
        assert!(open_files_max().unwrap() > 2);
        assert!(cost.threads.unwrap() >= 1 && cost.cpu_percent.is_none(), "{cost:?}");
    }
}
