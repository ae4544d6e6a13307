//! Scenarios of the two machines and the duties, with the cells `a`, `b` and `c` and the tenant `t`.

use std::{collections::BTreeMap, time::Duration};

use purlin_consensus::{
    Machine,
    snapshot::{SnapshotReader, SnapshotWriter},
};
use purlin_core::invariants::Violations;

use super::{
    Epoch,
    cell::{CellState, Command},
    copy::{Base, LostRange, Step, TenantCopy},
    directory::{self, Assignment, CellRecord, Change, Directory, Phase},
    duty::{self, Duty, Situation},
    keys::{Read, TOMBSTONES_MAX, Write},
};
use crate::CellError;

const LEASE: Duration = Duration::from_secs(10);

struct Federation {
    directory: Directory,
    cells: BTreeMap<&'static str, CellState>,
}

impl Federation {
    /// `a` is the home, and `b` and `c` are standbys.
    fn new() -> Self {
        let cells = ["a", "b", "c"].map(|name| (name, CellState::default())).into();
        let mut federation = Self { directory: Directory::default(), cells };
        for (id, name) in (1..).zip(["a", "b", "c"]) {
            let record = CellRecord { id, region: name.into() };
            federation.directory.run(directory::Command::Register(name.into(), record)).unwrap();
        }
        federation.set_home("a").unwrap();
        federation.work("a", Duration::ZERO);
        federation
    }

    fn change(&mut self, change: Change) -> Result<u64, CellError> {
        let result = self.directory.run(directory::Command::Tenant("t".into(), change));
        assert_eq!(violations(&self.directory), [""; 0]);
        result
    }

    fn set_home(&mut self, cell: &str) -> Result<u64, CellError> {
        let standbys = vec!["b".into(), "c".into()];
        self.change(Change::Home { cell: cell.into(), standbys, lease_ms: 10_000 })
    }

    fn home(&self) -> Assignment {
        self.directory.homes["t"].clone()
    }

    fn run(&mut self, cell: &str, command: Command) -> Result<u64, CellError> {
        let result = self.cells.get_mut(cell).unwrap().run(command);
        // The check reads all keys, which is too slow for a test with thousands of writes.
        if self.cells[cell].bytes < 5_000 {
            assert_eq!(violations(&self.cells[cell]), [""; 0]);
        }
        result
    }

    fn write(&mut self, cell: &str, key: &str, value: Option<&str>) -> Result<u64, CellError> {
        let write = Write { key: key.into(), value: value.map(Into::into), expected: None };
        self.run(cell, Command::Write("t".into(), self.cells[cell].progress("t").owned, write))
    }

    /// Performs all duties of `cell`.
    fn work(&mut self, cell: &str, waited: Duration) {
        loop {
            let (state, home) = (&self.cells[cell], self.directory.homes.get("t"));
            let (copy, has_data) =
                (state.progress("t"), state.copies.get("t").is_some_and(TenantCopy::has_data));
            match duty::next(Situation { cell, home, copy, has_data, waited, is_caught_up: true }) {
                Some(Duty::Step(step)) => self.run(cell, Command::Steps(0, vec![("t".into(), step)])),
                Some(Duty::Report(change)) => self.change(change),
                Some(Duty::Wait) | None => return,
            }
            .unwrap();
        }
    }

    /// Carries one shipment to `cell`, if the home has one.
    fn ship_once(&mut self, cell: &str, bytes_max: usize) -> Option<()> {
        let (home, none) = (self.home(), TenantCopy::default());
        let copy = self.cells[cell].copies.get("t").unwrap_or(&none);
        let shipment =
            self.cells[home.cell.as_str()].copies["t"].ship(copy.want(&home)?, bytes_max)?;
        let step = Step::Receive(shipment, Base::of(copy.progress, &home));
        self.run(cell, Command::Steps(0, vec![("t".into(), step)])).ok().map(drop)
    }

    fn ship(&mut self, cell: &str) {
        while self.ship_once(cell, 1_000).is_some() {}
    }

    fn fail_over(&mut self, to: &str) {
        self.change(Change::Failover(to.into(), self.home().epoch())).unwrap();
        self.work(to, LEASE);
    }

    fn keys(&self, cell: &str) -> String {
        let records = self.cells[cell].copies["t"]
            .keys
            .read(&Read::Scan(String::new(), String::new(), 99))
            .records;
        let pairs = records
            .into_iter()
            .map(|it| format!("{}={}", it.key, String::from_utf8(it.value.unwrap()).unwrap()));
        pairs.collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn a_home_with_a_copy_from_before_its_epoch_continues_only_after_a_failover() {
    for (target, keys) in [("c", 1), ("b", 0)] {
        let mut federation = Federation::new();
        federation.write("a", "x", Some("1")).unwrap();
        ["b", "c"].into_iter().for_each(|cell| federation.ship(cell));
        federation.fail_over("b");
        federation.ship("c");
        // A recovery takes `b` back to before it received the tenant.
        federation.cells.insert("b", CellState::default());
        let steps = duty::end_epoch(&federation.home()).map(|step| ("t".to_owned(), step));
        federation.run("b", Command::Steps(0, steps.into())).unwrap();
        federation.work("b", LEASE);
        assert!(duty::needs_failover("b", &federation.home(), federation.cells["b"].progress("t")));
        federation.fail_over(target);
        assert_eq!(federation.cells[target].progress("t").head, keys);
        federation.write(target, "y", Some("2")).unwrap();
    }
}

fn violations(machine: &impl Machine) -> Vec<String> {
    Violations::of(|found| machine.find_violations(found))
}

#[test]
fn the_invariant_checks_find_epochs_that_are_out_of_order() {
    let mut it = Federation::new();
    it.cells.get_mut("a").unwrap().copies.get_mut("t").unwrap().progress.owned = Epoch(2);
    assert!(violations(&it.cells["a"])[0].ends_with("are out of order"));
    let starts = &mut it.directory.homes.get_mut("t").unwrap().starts;
    starts.push(starts[0]);
    assert!(violations(&it.directory)[0].contains("skips or repeats an epoch"));
}

#[test]
fn a_handover_waits_for_the_last_write_and_closes_the_old_home() {
    let mut it = Federation::new();
    it.ship("b");
    it.set_home("b").unwrap();
    it.work("b", Duration::ZERO);
    it.write("a", "x", Some("1")).unwrap();
    it.work("a", Duration::ZERO);
    it.work("b", LEASE);
    assert_eq!(it.home().phase(), Some(Phase::Handover));
    assert!(matches!(it.write("a", "x", Some("2")), Err(CellError::Unavailable(_))));
    it.ship("b");
    it.work("b", Duration::ZERO);
    assert_eq!(
        (it.home().cell, it.home().start().is_forced, it.keys("b")),
        ("b".into(), false, "x=1".into())
    );
}

#[test]
fn a_handover_whose_target_fails_returns_to_the_home_in_a_new_epoch() {
    let mut it = Federation::new();
    it.ship("b");
    it.set_home("b").unwrap();
    it.work("b", Duration::ZERO);
    it.work("a", LEASE);
    assert_eq!((it.home().cell, it.home().epoch(), it.home().change), ("a".into(), Epoch(2), None));
    it.write("a", "x", Some("1")).unwrap();
}

#[test]
fn a_failover_waits_for_the_lease_and_never_becomes_a_handover() {
    let mut it = Federation::new();
    it.change(Change::Failover("b".into(), Epoch(1))).unwrap();
    it.work("b", LEASE / 2);
    assert_eq!(it.home().cell, "a");
    assert!(it.set_home("c").is_err());
    it.work("b", LEASE);
    assert_eq!((it.home().cell, it.home().start().is_forced), ("b".into(), true));
}

#[test]
fn a_home_that_returns_after_a_failover_reports_exactly_its_lost_writes() {
    let mut it = Federation::new();
    it.write("a", "kept", Some("1")).unwrap();
    it.ship("b");
    let lost = it.write("a", "x", Some("2")).unwrap();
    it.ship("c");
    it.write("a", "x", Some("3")).unwrap();
    it.write("a", "kept", None).unwrap();
    it.fail_over("b");
    assert!(it.write("b", "y", Some("4")).unwrap() > lost);
    for (cell, through, keys) in [("a", 4, vec!["x", "kept"]), ("c", 2, vec!["x"])] {
        it.ship(cell);
        assert_eq!(it.keys(cell), "kept=1 y=4");
        let [(range, records)] = &it.cells[cell].copies["t"].losses[..] else {
            panic!("not one loss")
        };
        assert_eq!(*range, LostRange { epoch: Epoch(1), after: 1, through, is_complete: true });
        assert_eq!(records.iter().map(|it| it.key.as_str()).collect::<Vec<_>>(), keys);
    }
}

#[test]
fn a_standby_shows_no_part_of_an_unfinished_transfer() {
    let mut it = Federation::new();
    it.write("a", "x", Some("0")).unwrap();
    it.ship("b");
    ["x", "y", "z"].into_iter().for_each(|key| _ = it.write("a", key, Some("1")).unwrap());
    it.ship_once("b", 1).unwrap();
    it.write("a", "x", None).unwrap();
    it.ship_once("b", 1).unwrap();
    assert_eq!(it.keys("b"), "x=0");
    it.ship("b");
    assert_eq!(it.keys("b"), "y=1 z=1");
}

#[test]
fn a_standby_that_missed_more_deletions_than_are_recorded_is_replaced_without_a_loss() {
    let mut it = Federation::new();
    it.write("a", "old", Some("1")).unwrap();
    it.ship("b");
    it.write("a", "old", None).unwrap();
    for key in (0..=TOMBSTONES_MAX).map(|n| n.to_string()) {
        it.write("a", &key, Some("1")).and_then(|_| it.write("a", &key, None)).unwrap();
    }
    it.write("a", "new", Some("2")).unwrap();
    it.ship("b");
    assert_eq!((it.keys("b"), it.cells["b"].copies["t"].losses.len()), ("new=2".into(), 0));
}

#[test]
fn a_tenant_with_the_name_of_a_removed_one_begins_empty_in_a_later_epoch() {
    let mut it = Federation::new();
    it.write("a", "x", Some("1")).unwrap();
    it.ship("b");
    it.change(Change::Remove).unwrap();
    it.work("a", Duration::ZERO);
    assert_eq!((it.cells["a"].bytes, it.cells["a"].copies.len()), (0, 0));
    it.set_home("b").unwrap();
    it.work("b", Duration::ZERO);
    assert_eq!((it.home().epoch(), it.keys("b")), (Epoch(2), String::new()));
}

#[test]
fn a_step_from_an_earlier_version_of_the_directory_is_refused() {
    let mut it = Federation::new();
    it.run("b", Command::Steps(9, Vec::new())).unwrap();
    assert!(it.run("b", Command::Steps(8, vec![("t".into(), Step::Own(Epoch(1), 0))])).is_err());
    assert!(it.cells["b"].copies.is_empty());
}

#[test]
fn a_second_cluster_cannot_take_the_name_of_a_cell() {
    let mut it = Federation::new();
    let register =
        || directory::Command::Register("b".into(), CellRecord { id: 9, region: "b".into() });
    assert!(it.directory.run(register()).unwrap_err().to_string().contains("another cluster"));
    assert!(it.directory.run(directory::Command::Forget("a".into())).is_err());
    it.directory.run(directory::Command::Forget("b".into())).unwrap();
    it.directory.run(register()).unwrap();
    assert_eq!(it.home().standbys, ["c"]);
}

#[test]
fn a_lost_cell_is_forgotten_with_the_tenants_that_are_being_removed() {
    let mut it = Federation::new();
    it.change(Change::Remove).unwrap();
    it.directory.run(directory::Command::Forget("a".into())).unwrap();
    assert!(it.directory.homes.is_empty());
}

#[test]
fn a_home_with_an_old_disk_begins_an_epoch_in_which_its_standby_reports_the_loss() {
    let mut it = Federation::new();
    let old = snapshot(&it.cells["a"]);
    it.write("a", "x", Some("1")).unwrap();
    it.ship("b");
    it.cells.insert("a", CellState::restore(&mut SnapshotReader::new(&mut &old[..])).unwrap());
    assert!(
        it.cells["a"].copies["t"].is_behind(it.cells["b"].copies["t"].want(&it.home()).unwrap())
    );
    it.fail_over("a");
    it.ship("b");
    assert_eq!((it.keys("b"), it.cells["b"].copies["t"].losses.len()), (String::new(), 1));
}

#[test]
fn a_home_that_restarts_from_an_old_disk_cannot_write_past_its_standby() {
    let mut it = Federation::new();
    let old = snapshot(&it.cells["a"]);
    it.write("a", "x", Some("1")).unwrap();
    it.ship("b");
    it.cells.insert("a", CellState::restore(&mut SnapshotReader::new(&mut &old[..])).unwrap());
    let steps = duty::end_epoch(&it.home()).map(|step| ("t".to_owned(), step));
    it.run("a", Command::Steps(0, steps.into())).unwrap();
    it.work("a", Duration::ZERO);
    ["y", "z"].into_iter().for_each(|key| _ = it.write("a", key, Some("2")).unwrap());
    it.ship("b");
    assert_eq!((it.keys("b"), it.cells["b"].copies["t"].losses.len()), ("y=2 z=2".into(), 1));
}

fn snapshot(machine: &impl Machine) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = SnapshotWriter::new(&mut bytes);
    machine.snapshot(&mut writer).and_then(|()| writer.finish()).unwrap();
    bytes
}

fn is_stored_as<M: Machine>(machine: &M, name: &str) {
    let path = format!("{}/src/state/{name}-1.snapshot", env!("CARGO_MANIFEST_DIR"));
    let stored = std::fs::read(path).unwrap();
    assert_eq!(snapshot(machine), stored);
    assert_eq!(snapshot(&M::restore(&mut SnapshotReader::new(&mut &stored[..])).unwrap()), stored);
}

#[test]
fn the_snapshots_of_format_1_are_read_and_written_unchanged() {
    let mut it = Federation::new();
    it.run("a", Command::Export(crate::Export::topics("x/**").cells(["b"]))).unwrap();
    it.write("a", "lost", Some("1")).unwrap();
    it.fail_over("b");
    it.write("b", "x", Some("2")).unwrap();
    it.ship("a");
    ["y", "z"].into_iter().for_each(|key| _ = it.write("b", key, Some("3")).unwrap());
    it.ship_once("a", 1).unwrap();
    it.set_home("c").unwrap();
    let write = Write { key: "g".into(), value: Some(vec![1]), expected: Some(0) };
    it.directory.run(directory::Command::Write(write)).unwrap();
    is_stored_as(&it.directory, "directory");
    is_stored_as(&it.cells["a"], "cell");
}
