//! The drill: one application, what an operator does to it, and invariants across capabilities.
//!
//! Tests of one capability miss the faults that need two capabilities and an operator's action, such as
//! an event that is restored without its job. Run the drill with `cargo xtask drill`.
//!
//! In reading order:
//! - `shop`: the application; `site`: its machines, simulated or as processes
//! - `schedule`: the actions of a run; `drill`: their order, and the checks at the end
//! - `clients`, `operator`, `faults`: the load and the actions; `record`: the outcomes of requests
//! - `checks`, `prices`: the invariants; `known`: the open findings; `coverage`: what has run together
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
mod prices;
mod record;
mod schedule;
mod shop;
mod site;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

pub use self::{
    checks::{Finding, Violation},
    coverage::{Coverage, WORKLOADS},
    drill::RunReport,
    known::{KNOWN, Known},
    schedule::{Action, Schedule},
    shop::process::run_if_node,
    site::processes::{Lacks, Programs},
};

/// Where and how a drill runs.
#[derive(Debug, Clone, Default)]
pub struct Runner {
    /// The programs that run the nodes. Without them, the nodes are simulated.
    pub programs: Option<Programs>,
    /// A control: the clerks ask for stale reads, which both checkers must then reject.
    pub has_stale_reads: bool,
    /// A control, only in the simulator: nodes are ready before they have regained their votes.
    pub is_ready_early: bool,
    /// A control, only in the simulator: a backup reads each Raft group at a moment of its own.
    pub cuts_independently: bool,
    /// Whether to print each action and command as it happens, and to keep the logs of processes
    /// after a finding.
    pub is_verbose: bool,
    /// Setting it ends each run, which then removes its processes, disks and files.
    pub is_interrupted: Arc<AtomicBool>,
}

impl Runner {
    /// Returns why `action` cannot run here, on a machine that has these `lacks`.
    #[must_use]
    pub fn obstacle(&self, action: Action, lacks: &Lacks) -> Option<String> {
        let needs = |what: &str| Some(format!("it needs {what}"));
        match (action, &self.programs) {
            (Action::Upgrade | Action::Downgrade, None | Some(Programs { earlier: None, .. })) => {
                needs("--earlier, without --simulate")
            }
            (Action::RotateKeys, None) => needs("processes: leave out --simulate"),
            (Action::SlowDisk | Action::FailedFlush | Action::ClockJump, Some(_)) => {
                needs("--simulate")
            }
            (Action::Partition | Action::OneWay | Action::PacketLoss, Some(_)) => {
                needs(&format!("root, iproute2 and nftables ({})", lacks.network.as_ref()?))
            }
            (Action::PowerCut | Action::FullDisk, Some(_)) => {
                needs(&format!("root, e2fsprogs and xfsprogs ({})", lacks.disks.as_ref()?))
            }
            _ => None,
        }
    }

    /// Runs `schedule`, whose actions have no [`Self::obstacle`]. In the simulator, the same arguments give
    /// the same log and findings.
    ///
    /// # Errors
    /// The folder or the machines cannot be set up, or the run was interrupted.
    pub fn run(&self, seed: u64, schedule: &Schedule) -> io::Result<RunReport> {
        let folder = tempfile::Builder::new().prefix("purlin-drill-").tempdir();
        let folder = folder.map_err(|it| io::Error::other(format!("cannot use TMPDIR: {it}")))?;
        let (schedule, runner) = (schedule.clone(), self.clone());
        let script = async move |site| drill::run(site, seed, schedule, runner).await;
        let controls = [
            (self.is_ready_early, "ready-before-votes"),
            (self.cuts_independently, "cut-groups-independently"),
        ];
        purlin::core::sabotage::select(controls.into_iter().find(|it| it.0).map(|it| it.1));
        let ended = match &self.programs {
            Some(programs) => site::processes::run(programs, folder.path(), script)?,
            None => site::simulated::run(seed, folder.path(), script),
        };
        let mut report = ended.unwrap_or_else(|evidence| RunReport {
            findings: vec![Finding { violation: Violation::Panic, evidence }],
            ..RunReport::default()
        });
        prices::judge(folder.path(), &mut report);
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let keeps_logs = self.is_verbose && self.programs.is_some() && !report.findings.is_empty();
        Ok(RunReport { kept: keeps_logs.then(|| folder.keep()), ..report })
    }
}
