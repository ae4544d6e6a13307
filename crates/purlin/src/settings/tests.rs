//! Changes settings without a network.

use std::path::Path;

use purlin_core::SystemClock;
use purlin_store::{Disk, RealDisk};

use super::{stored::Record, *};
use crate::Sources;

const LEVEL: &str = "log.level";
const DEADLINE: &str = "node.drain_deadline";

/// Settings whose configuration file is a string, and the levels that their follower received.
struct Fixture {
    settings: LiveSettings,
    file: Arc<Mutex<String>>,
    levels: Arc<Mutex<Vec<String>>>,
}

impl Fixture {
    fn open(data: Option<Arc<DataDir>>) -> Result<Self, ConfigError> {
        let (file, levels) = (Arc::<Mutex<String>>::default(), Arc::<Mutex<Vec<_>>>::default());
        let (text, seen) = (Arc::clone(&file), Arc::clone(&levels));
        let load =
            move || Sources::new().text(format!("[node]\nname = 'n1'\n{}", text.lock())).load();
        let settings = LiveSettings::open(&load()?, data, Arc::new(SystemClock::new()))?;
        settings.reload_with(load);
        settings.follow(&[LEVEL, DEADLINE], move |it| seen.lock().push(it.log.level.clone()));
        Ok(Self { settings, file, levels })
    }

    fn new() -> Self {
        Self::open(None).unwrap()
    }

    fn change(&self, change: Change) -> Result<ChangeReport, SettingsError> {
        self.settings.0.change(&change)
    }

    fn reload(&self, file: &str) -> Result<ChangeReport, SettingsError> {
        file.clone_into(&mut self.file.lock());
        self.change(Change::reload())
    }

    fn level(&self) -> String {
        self.levels.lock().last().unwrap().clone()
    }
}

fn data_dir(path: &Path) -> Option<Arc<DataDir>> {
    let disk: Arc<dyn Disk> = RealDisk::shared();
    Some(Arc::new(DataDir::open(disk, path).unwrap()))
}

fn keys(differences: &[Difference]) -> Vec<&str> {
    differences.iter().map(|it| it.key.as_str()).collect()
}

#[test]
fn a_preview_reports_the_change_and_applies_nothing() {
    let node = Fixture::new();
    let preview = node.change(Change::set(LEVEL, "debug").preview()).unwrap();
    assert_eq!((preview.revision, node.levels.lock().len()), (0, 1));
    assert_eq!(node.change(Change::set(LEVEL, "debug")).unwrap().changes, preview.changes);
    assert_eq!(node.level(), "debug");
}

#[test]
fn one_refused_value_refuses_the_whole_change() {
    let node = Fixture::new();
    for (key, value, expected) in [
        (DEADLINE, "soon", "must be a duration"),
        ("log.levl", "debug", "did you mean log.level?"),
        ("cluster.bind", "127.0.0.1:1", "cannot change while this node runs"),
        // The table marks it as live, but nothing follows it here.
        ("http.streams_max", "9", "cannot change while this node runs"),
        (DEADLINE, &"9".repeat(2_000), "exceeds limit 1024"),
    ] {
        let values = [(LEVEL, "debug"), (key, value)];
        let change = Change::edit(values.map(|(key, value)| (key.into(), Some(value.into()))));
        let error = node.change(change).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(*node.levels.lock(), ["info"]);
}

#[test]
fn keys_and_values_are_accepted_as_people_type_them() {
    let node = Fixture::new();
    node.change(Change::set(" Node.Drain_Deadline", " \"2m\"\r\n")).unwrap();
    assert_eq!(node.settings.current().node.drain_deadline.as_secs(), 120);
}

#[test]
fn an_invalid_file_changes_nothing() {
    let node = Fixture::new();
    node.reload("drain_deadline = 'soon'\n[log]\nlevel = 'debug'").unwrap_err();
    assert_eq!((node.level().as_str(), node.settings.snapshot().revision()), ("info", 0));
}

#[test]
fn a_reload_applies_live_keys_and_reports_the_others() {
    let node = Fixture::new();
    node.change(Change::set(DEADLINE, "1s")).unwrap();
    let report = node.reload("zone = 'b'\ndrain_deadline = '2s'\n[log]\nlevel = 'warn'").unwrap();
    assert_eq!(keys(&report.changes), [LEVEL]);
    assert_eq!(keys(&report.needs_restart), ["node.zone"]);
    assert_eq!(keys(&report.overridden), [DEADLINE]);
    let current = node.settings.current();
    assert_eq!((current.node.drain_deadline.as_secs(), &current.node.zone), (1, &None));
    node.change(Change::unset(DEADLINE)).unwrap();
    assert_eq!(node.settings.current().node.drain_deadline.as_secs(), 2);
}

#[test]
fn a_rollback_restores_the_values_of_any_revision() {
    let levels = ["info", "debug", "info", "warn", "trace"];
    for (to, expected) in (0..).zip(levels) {
        let node = Fixture::new();
        node.change(Change::set(LEVEL, "debug")).unwrap();
        node.change(Change::unset(LEVEL)).unwrap();
        node.reload("[log]\nlevel = 'warn'").unwrap();
        node.change(Change::set(LEVEL, "trace")).unwrap();
        node.change(Change::rollback(Some(to))).unwrap();
        assert_eq!(node.level(), expected, "revision {to}");
        assert_eq!(node.settings.snapshot().is_overridden(LEVEL), expected != "warn");
    }
}

#[test]
fn a_change_based_on_an_old_revision_is_refused() {
    let node = Fixture::new();
    node.change(Change::set(LEVEL, "debug").if_revision(0)).unwrap();
    let late = node.change(Change::set(LEVEL, "warn").if_revision(0));
    assert_eq!(late, Err(SettingsError::Conflict { expected: 0, found: 1 }));
}

#[test]
fn the_history_drops_its_oldest_revision() {
    let node = Fixture::new();
    for seconds in 100..102 + HISTORY_MAX {
        node.change(Change::set(DEADLINE, &format!("{seconds}s"))).unwrap();
    }
    let refused = SettingsError::NoSuchRevision { asked: 1, oldest: 2, latest: 102 };
    assert_eq!(node.change(Change::rollback(Some(1))), Err(refused));
}

#[test]
fn a_change_that_cannot_be_stored_is_not_applied() {
    let dir = tempfile::tempdir().unwrap();
    let node = Fixture::open(data_dir(dir.path())).unwrap();
    std::fs::create_dir(dir.path().join("settings.toml")).unwrap();
    let error = node.change(Change::set(LEVEL, "debug")).unwrap_err();
    assert!(matches!(error, SettingsError::NotStored(_)), "{error}");
    assert_eq!((node.level().as_str(), node.settings.snapshot().revision()), ("info", 0));
}

#[test]
fn stored_format_1_opens() {
    let (dir, stored) = (tempfile::tempdir().unwrap(), include_str!("format-1.toml"));
    assert_eq!(Record::decode(stored.as_bytes()).unwrap().encode(), stored);
    std::fs::write(dir.path().join("settings.toml"), stored).unwrap();
    let node = Fixture::open(data_dir(dir.path())).unwrap();
    assert_eq!(node.level(), "debug");
    assert_eq!(node.change(Change::rollback(None)).unwrap().revision, 8);
    assert_eq!(node.level(), "info");
}

#[test]
fn an_unusable_stored_file_is_refused_with_its_cause() {
    for (stored, expected) in [
        ("format = 2", "it has format 2"),
        ("", "no format number"),
        ("format = 1\n[overrides]\n'log.levl' = 'debug'", "did you mean log.level?"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("settings.toml"), stored).unwrap();
        let error = Fixture::open(data_dir(dir.path())).err().unwrap().to_string();
        assert!(error.contains(expected) && error.contains("delete it"), "{error}");
    }
}
