//! Decides the next thing that a cell must do for one tenant.
//!
//! [`Progress`] defines the states of a copy. The first row that fits applies.
//!
//! | the cell | phase | its copy | duty |
//! |---|---|---|---|
//! | has no part in the tenant | any | has data | drop it |
//! | is the home | none, catch-up, handover | from before the epoch | wait for a failover |
//! | is the home | any | behind | own the epoch |
//! | is the home | none, catch-up | closed | report an abort, which leads to a new epoch |
//! | is the target | catch-up | following, with all writes | report that it is ready |
//! | is the home or the target | catch-up | any | wait |
//! | is the target | a later one | closed | report the start of the next epoch |
//! | is the home | handover | closed for a lease | report an abort, because the target has failed |
//! | is the home | a later one | serving | close it |
//! | is the target | failover, for a lease | not closed | close it, because the home has stopped |

use std::time::Duration;

use purlin_core::sabotage;

use super::{
    copy::{Base, Progress, Step},
    directory::{Assignment, Change, Phase, Start},
};

#[derive(Debug)]
pub(crate) enum Duty {
    /// Changes the cell's copy.
    Step(Step),
    /// Changes the directory.
    Report(Change),
    /// A change is under way, so ask again soon.
    Wait,
}

/// What the active gateway knows of one tenant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) cell: &'a str,
    pub(crate) home: Option<&'a Assignment>,
    pub(crate) copy: Progress,
    pub(crate) has_data: bool,
    /// The time since the gateway read this version of `home`.
    pub(crate) waited: Duration,
    /// Whether the cell has just received all that the home had.
    pub(crate) is_caught_up: bool,
}

pub(crate) fn next(situation: Situation<'_>) -> Option<Duty> {
    let Situation { cell, home, copy, has_data, .. } = situation;
    let last_epoch = copy.epoch.max(copy.closed);
    let Some(home) = home.filter(|home| !home.is_of_removed(last_epoch)) else {
        return has_data.then(|| Duty::Step(drop_removed(copy)));
    };
    if !home.has_copy_in(cell) {
        return has_data.then(|| Duty::Step(Step::Drop(Base::of(copy, home))));
    }
    let Start { epoch, position, .. } = home.start();
    if needs_failover(cell, home, copy) {
        return Some(Duty::Wait);
    }
    if home.cell == cell && !copy.has_owned(epoch) && !lacks_start(home, copy) {
        return Some(Duty::Step(Step::Own(epoch, position)));
    }
    if home.cell == cell
        && copy.has_closed(epoch)
        && matches!(home.phase(), None | Some(Phase::CatchUp))
    {
        return Some(Duty::Report(Change::Abort(home.version)));
    }
    let (target, phase) = home.change.as_ref()?;
    let (is_home, is_target) = (home.cell == cell, target == cell);
    (is_home || is_target).then(|| of_change(situation, home, *phase, is_target))
}

/// Drops the copy of a removed tenant. Its writes are no loss.
pub(crate) fn drop_removed(copy: Progress) -> Step {
    Step::Drop(Base { epoch: copy.epoch, shared: u64::MAX })
}

/// Whether the home `cell` can never serve its epoch. An operator must then choose the copy that continues,
/// because a standby may have everything.
pub(crate) fn needs_failover(cell: &str, home: &Assignment, copy: Progress) -> bool {
    let is_resolving = matches!(home.phase(), Some(Phase::Failover | Phase::Removal));
    home.cell == cell && !is_resolving && lacks_start(home, copy)
}

/// Whether a recovery or an old disk has taken the home's `copy` back to before its epoch.
fn lacks_start(home: &Assignment, copy: Progress) -> bool {
    let Start { epoch, position, .. } = home.start();
    copy.has_closed(epoch) && !copy.has_owned(epoch) && copy.head != position
}

/// Ends the epoch of a home whose disks may be old. A standby with later writes then reports them as lost.
pub(crate) fn end_epoch(home: &Assignment) -> [Step; 2] {
    let Start { epoch, position, .. } = home.start();
    [Step::Own(epoch, position), Step::Close(epoch)]
}

fn of_change(situation: Situation<'_>, home: &Assignment, phase: Phase, is_target: bool) -> Duty {
    let Situation { cell, copy, waited, is_caught_up, .. } = situation;
    let (epoch, has_waited) = (home.epoch(), waited >= Duration::from_millis(home.lease_ms));
    let close = Duty::Step(Step::Close(epoch));
    match phase {
        Phase::CatchUp if is_target && is_caught_up && copy.epoch == epoch => {
            Duty::Report(Change::Ready(home.version))
        }
        Phase::CatchUp => Duty::Wait,
        _ if is_target && copy.has_closed(epoch) => {
            let (position, shared) = (copy.head, copy.head.min(home.shared_with(copy.epoch)));
            let start =
                Start { epoch: epoch.next(), position, shared, is_forced: copy.whole < epoch };
            Duty::Report(Change::Complete(cell.to_owned(), start))
        }
        _ if !is_target && copy.has_closed(epoch) => match phase == Phase::Handover && has_waited {
            true => Duty::Report(Change::Abort(home.version)),
            false => Duty::Wait,
        },
        _ if home.cell == cell => close,
        Phase::Failover if has_waited || sabotage::is_active("failover-without-waiting") => close,
        Phase::Handover if sabotage::is_active("handover-without-draining") => close,
        Phase::Failover | Phase::Handover | Phase::Removal => Duty::Wait,
    }
}
