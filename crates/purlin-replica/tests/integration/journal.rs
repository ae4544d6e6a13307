//! Recovery from a journal that lacks records because their appends failed.

use std::time::Duration;

use purlin_core::{Hlc, Incarnation, Instant, NodeId, NodeName, Rng, WallTime};
use purlin_replica::{
    cell::StampedValue,
    digest::Leaf,
    interest::Interest,
    journal::Record,
    slot::Slot,
    store::Store,
    sync::{Output, Sync, SyncConfig},
};

struct Replica {
    sync: Sync,
    hlc: Hlc,
}

impl Replica {
    fn new(incarnation: u64) -> Self {
        let id = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(incarnation));
        let config = SyncConfig { durable: true, ..SyncConfig::default() };
        let sync = Sync::new(config, &id, Instant::ZERO, Rng::from_seed(incarnation));
        Self { sync, hlc: Hlc::new(&id) }
    }

    /// Writes `key` and returns its journal record.
    fn write(&mut self, key: &'static str) -> Record {
        let at = self.hlc.now(WallTime::from_millis(1_000)).unwrap();
        let slot = Slot::new(key).unwrap();
        let written = StampedValue { at, expires: None, value: key.into() };
        let mut out = Vec::new();
        let now = Instant::from_start(Duration::from_secs(1));
        let put = |store: &mut Store| store.put(slot.clone(), written).map(Some);
        self.sync.write(now, &slot, put, &mut out).unwrap();
        let record = out.into_iter().find_map(|output| match output {
            Output::Persist(record) => Some(record),
            _ => None,
        });
        record.unwrap()
    }

    fn read_back(log: &[Record]) -> Self {
        let mut replica = Self::new(2);
        log.iter().for_each(|record| replica.sync.recover(record));
        replica.sync.begin(&Interest::all(), &mut Vec::new());
        replica
    }

    fn keys(&self) -> Vec<String> {
        let key = |slot: &Slot| String::from_utf8(slot.key().to_vec()).unwrap();
        self.sync.store().iter().map(|(slot, _)| key(slot)).collect()
    }
}

#[test]
fn an_unfinished_snapshot_does_not_cover_failed_appends() {
    let mut before = Replica::new(1);
    let kept = before.write("kept");
    // This append fails. A snapshot starts, and the power fails before it completes.
    before.write("refused");
    let [seen, incarnations] = before.sync.snapshot_header();
    let after = Replica::read_back(&[kept, seen, incarnations]);
    assert_eq!(after.keys(), ["kept"]);
    let contexts = after.sync.store().context();
    assert!(
        !contexts.covers(before.sync.store().context()),
        "an observed dot without a value would count as removed"
    );
}

#[test]
fn a_finished_snapshot_restores_the_whole_state() {
    let mut before = Replica::new(1);
    before.write("refused");
    let [seen, incarnations] = before.sync.snapshot_header();
    let mut log = vec![seen, incarnations];
    log.push(Record::Part(before.sync.store().part(Leaf(0), usize::MAX)));
    log.push(before.write("later"));
    let after = Replica::read_back(&log);
    assert_eq!(after.keys(), ["later", "refused"]);
    assert!(after.sync.store().context().covers(before.sync.store().context()));
}
