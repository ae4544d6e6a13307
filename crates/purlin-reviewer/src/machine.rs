//! Measures the disk, the memory and the age of secret files.

use std::{path::Path, time::UNIX_EPOCH};

use purlin_host::{Host, measure::usage};
use purlin_review::{NodeFacts, Usage};
use purlin_store::Pace;

/// Reads a text file of the operating system.
type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Where one version of cgroups keeps its memory accounting.
struct CgroupLayout {
    /// The controller in `/proc/self/cgroup`. Version 2 has none.
    controller: &'static str,
    limits: &'static [&'static str],
    used: &'static str,
    /// The fields of `memory.stat` for the page cache, which the kernel can reclaim.
    cache: [&'static str; 2],
}

const CGROUP_LAYOUTS: [CgroupLayout; 2] = [
    CgroupLayout {
        controller: "",
        limits: &["memory.max", "memory.high"],
        used: "memory.current",
        cache: ["inactive_file ", "active_file "],
    },
    CgroupLayout {
        controller: "memory",
        limits: &["memory.limit_in_bytes"],
        used: "memory.usage_in_bytes",
        cache: ["total_inactive_file ", "total_active_file "],
    },
];

pub(super) fn measure(host: &Host, facts: &mut NodeFacts) {
    facts.is_durable = Some(host.data_dir().is_ok());
    if let Ok(data) = host.data_dir() {
        facts.disk = data.disk().space(data.path()).map(|(free, total)| {
            usage(&data.path().to_string_lossy(), total.saturating_sub(free), total)
        });
        // A simulated node must not depend on the machine that runs the simulation.
        if data.disk().pace() != Pace::Blocks {
            return;
        }
    }
    facts.memory = memory(&|path| std::fs::read_to_string(path).ok());
    let (settings, now_s) = (host.settings(), host.clock().wall().as_millis() / 1_000);
    let files = ["tls.key", "gossip.key_file", "http.token_file"];
    let ages = files.into_iter().filter_map(|key| {
        let modified = std::fs::metadata(settings.path(key)?).ok()?.modified().ok()?;
        let modified_s = modified.duration_since(UNIX_EPOCH).ok()?.as_secs();
        Some((key.to_owned(), now_s.saturating_sub(modified_s)))
    });
    facts.secret_ages_s = Some(ages.collect());
}

/// Returns the fullest of the machine, this process's cgroup and that cgroup's ancestors.
fn memory(read: ReadFile<'_>) -> Option<Usage> {
    let meminfo = read(Path::new("/proc/meminfo"))?;
    let bytes = |name| Some(field(&meminfo, name)?.saturating_mul(1024));
    let (total, available) = (bytes("MemTotal:")?, bytes("MemAvailable:")?);
    let mut scopes = vec![usage("machine", total.saturating_sub(available), total)];
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let cgroups = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
    for (controllers, path) in cgroups {
        let is_used =
            |layout: &&CgroupLayout| controllers.split(',').any(|it| it == layout.controller);
        let Some(layout) = CGROUP_LAYOUTS.iter().find(is_used) else { continue };
        // A container may mount its own cgroup at the root, which is the last ancestor.
        for cgroup in Path::new(path).ancestors() {
            let dir = Path::new("/sys/fs/cgroup").join(layout.controller).join(cgroup);
            scopes.extend(layout.usage(&dir, read).filter(|usage| usage.of < total));
        }
    }
    scopes.into_iter().max_by_key(Usage::percent)
}

impl CgroupLayout {
    /// Returns `None` if the cgroup in `dir` has no limit.
    fn usage(&self, dir: &Path, read: ReadFile<'_>) -> Option<Usage> {
        let number = |file: &str| field(&read(&dir.join(file))?, "");
        let limit = self.limits.iter().filter_map(|file| number(file)).min()?;
        let stat = read(&dir.join("memory.stat")).unwrap_or_default();
        let cache = self.cache.iter().filter_map(|name| field(&stat, name)).sum();
        Some(usage("cgroup", number(self.used)?.saturating_sub(cache), limit))
    }
}

/// Parses the number after `prefix` in the first line that starts with it.
fn field(text: &str, prefix: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(prefix))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(cgroup: &str, files: &[(&str, &str)]) -> String {
        let read = |path: &Path| match path.to_str()? {
            "/proc/meminfo" => Some("MemTotal:  10 kB\nMemFree: 1 kB\nMemAvailable: 8 kB\n".into()),
            "/proc/self/cgroup" => Some(cgroup.to_owned()),
            _ => {
                let path = path.strip_prefix("/sys/fs/cgroup").ok()?;
                files.iter().find(|file| path == Path::new(file.0)).map(|file| file.1.to_owned())
            }
        };
        let Usage { name, used, of } = memory(&read).unwrap();
        format!("{name} {used}/{of}")
    }

    #[test]
    fn the_limit_of_a_parent_cgroup_applies_without_the_page_cache() {
        let files = [
            ("pod/node/memory.max", "max\n"),
            ("pod/node/memory.current", "100\n"),
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "990\n"),
            ("pod/memory.stat", "anon 900\ninactive_file 60\nactive_file 30\n"),
        ];
        assert_eq!(measured("0::/pod/node\n", &files), "cgroup 900/1000");
    }

    #[test]
    fn a_container_with_cgroups_v1_is_limited_by_its_cgroup_or_else_by_the_machine() {
        for (limit, expected) in
            [("1000", "cgroup 700/1000"), ("9223372036854771712", "machine 2048/10240")]
        {
            let files =
                [("memory/memory.limit_in_bytes", limit), ("memory/memory.usage_in_bytes", "700")];
            assert_eq!(measured("5:cpu,cpuacct:/\n4:memory:/docker/1\n", &files), expected);
        }
    }
}
