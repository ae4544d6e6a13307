//! The drill: one application, what an operator does to it, and invariants across capabilities.
//!
//! Tests of one capability miss the faults that need two capabilities and an operator's action, such as
//! an event that is restored without its job. Run the drill with `cargo xtask drill`.
//!
//! In reading order:
//! - `shop`: the application; `site`: its machines, simulated or as processes
//! - `schedule`: the actions of a run; `drill`: their order, and the checks at the end
//! - `clients`, `operator`, `faults`: the load and the actions; `record`: the outcomes of requests
//! - `checks`: the invariants; `known`: the open findings; `coverage`: what has run together
//!
//! # Source
//! Zhou et al. 2021 (FoundationDB runs a workload, a backup and failures together from one seed).

mod checks;
mod clients;
mod coverage;
mod drill;
mod faults;
mod known;
mod operator;
mod record;
mod schedule;
mod shop;
mod site;

use std::path::PathBuf;

pub use self::{
    checks::{Finding, Violation},
    coverage::{Coverage, WORKLOADS},
    drill::RunReport,
    known::{KNOWN, Known},
    schedule::{Action, Schedule},
    shop::Release,
    site::processes::{RELEASE, has_all_faults, run_node},
};

/// Where and how a drill runs.
#[derive(Debug, Clone, Default)]
pub struct Runner {
    /// The `drill` program, to run the nodes as its processes. Without it, they are simulated.
    pub binary: Option<PathBuf>,
    /// Whether to print each action and command as it happens, and to keep the logs of processes
    /// after a finding.
    pub is_verbose: bool,
}

impl Runner {
    /// Runs `schedule`. In the simulator, the same arguments give the same run.
    ///
    /// # Errors
    /// The temporary folder cannot be created.
    pub fn run(&self, seed: u64, schedule: &Schedule) -> std::io::Result<RunReport> {
        let folder = tempfile::Builder::new().prefix("purlin-drill-").tempdir()?;
        let (schedule, is_verbose) = (schedule.clone(), self.is_verbose);
        let script = async move |site| drill::run(site, seed, schedule, is_verbose).await;
        let ended = match &self.binary {
            Some(binary) => site::processes::run(binary, folder.path(), script),
            None => site::simulated::run(seed, folder.path(), script),
        };
        let report = ended.unwrap_or_else(|evidence| RunReport {
            findings: vec![Finding { violation: Violation::Panic, evidence }],
            ..RunReport::default()
        });
        let keeps_logs = is_verbose && self.binary.is_some() && !report.findings.is_empty();
        Ok(RunReport { kept: keeps_logs.then(|| folder.keep()), ..report })
    }
}
