//! Alarms for programs that are not running.

use purlin_host::Alarm;
use purlin_supervisor::{ChildStatus, ListedChild, Supervisor};

/// The maximum number of programs that are checked.
const PROGRAMS_READ_MAX: usize = 1_000;

/// The maximum number of failing programs that get their own alarm. The rest are only counted.
const PROGRAMS_NAMED_MAX: usize = 5;

pub(super) fn of(programs: &Supervisor) -> Vec<Alarm> {
    let listed = programs.list("", None, PROGRAMS_READ_MAX);
    program_alarms(listed.iter().map(|ListedChild { child, status, .. }| (&*child.id, status)))
}

/// Names the most severe of the `programs` that do not run, and counts the rest.
fn program_alarms<'a>(programs: impl Iterator<Item = (&'a str, &'a ChildStatus)>) -> Vec<Alarm> {
    let alarm = |(name, status): (&str, &ChildStatus)| {
        let text = format!("program {name} is not running: {status}");
        let alarm = match status {
            ChildStatus::Quarantined { .. }
            | ChildStatus::NoNode { .. }
            | ChildStatus::Blocked { .. } => Alarm::error("program", text),
            _ => Alarm::warning("program", text),
        };
        alarm.cluster_wide(None)
    };
    let mut alarms: Vec<_> =
        programs.filter(|(_, status)| does_not_run(status)).map(alarm).collect();
    alarms.sort_by_key(|alarm| !alarm.is_error);
    let count = alarms.len();
    alarms.truncate(PROGRAMS_NAMED_MAX + 1);
    if let Some(rest) = alarms.get_mut(PROGRAMS_NAMED_MAX) {
        rest.text = format!("{count} programs are not running; `purlin ps` lists them");
    }
    alarms
}

fn does_not_run(status: &ChildStatus) -> bool {
    !matches!(
        status,
        ChildStatus::Running(_)
            | ChildStatus::Starting(_)
            | ChildStatus::Asleep(_)
            | ChildStatus::Unplaced
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_about_programs_do_not_hide_an_error() {
        let interrupted =
            ChildStatus::Interrupted { node: "n1@1".parse().unwrap(), why: "x".into() };
        let unplaceable = ChildStatus::NoNode { missing: "no node in zone-2".into() };
        let programs = std::iter::repeat_n(("job", &interrupted), 9).chain([("web", &unplaceable)]);
        let alarms = program_alarms(programs);
        assert_eq!(alarms[0].text, "program web is not running: no node in zone-2");
        assert_eq!(alarms.len(), PROGRAMS_NAMED_MAX + 1);
    }
}
