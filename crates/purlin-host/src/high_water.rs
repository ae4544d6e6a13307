//! The durable high-water mark that bounds this node's hybrid timestamps.
//!
//! A node must not issue a timestamp twice, even if it restarts after its wall clock was set back.
//! It therefore issues timestamps only below a mark that is already on disk, and the next
//! incarnation starts from that mark. The mark is kept ahead of the clock, so it is persisted every
//! few seconds instead of on every write.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_core::{Clock, Hlc, NodeId, WallTime};

use crate::{DataDir, DataDirError};

/// How far the mark is ahead of the wall clock, and so how far a restart can advance timestamps.
/// Well below [`purlin_core::hlc::DRIFT_MAX_DEFAULT`], so that other nodes accept them.
const CLOCK_MARGIN: Duration = Duration::from_secs(6);
/// How often the mark is raised; a few misses in a row are harmless.
const RAISE_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum distance between the latest timestamp and the mark. Timestamps from a node that just
/// restarted are ahead of the other nodes' clocks and can exceed their marks. Smaller than
/// [`CLOCK_MARGIN`], so that successive restarts do not push timestamps ever further ahead.
const TIMESTAMP_MARGIN: Duration = Duration::from_millis(500);
/// Longer than any process runs.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
/// How often to check whether a remote timestamp has come close to the mark. Local writes may be
/// refused for this long before the mark is raised.
const CHECK_INTERVAL: Duration = Duration::from_millis(125);

/// Creates the hybrid logical clock of node `id`. It is durable if there is a data dir.
///
/// # Errors
/// [`DataDirError`] when the mark cannot be read or written.
pub fn clock(
    id: &NodeId,
    data: Option<&Arc<DataDir>>,
    clock: &Arc<dyn Clock>,
) -> Result<Arc<Hlc>, DataDirError> {
    let Some(data) = data else { return Ok(Arc::new(Hlc::new(id))) };
    let hlc = Arc::new(Hlc::resume(id, data.high_water()?.unwrap_or_default()));
    raise(&hlc, data, clock.wall())?;
    let keeper = keep_raising(Arc::downgrade(&hlc), Arc::downgrade(data), Arc::clone(clock));
    tokio::spawn(keeper);
    Ok(hlc)
}

fn after(time: WallTime, by: Duration) -> WallTime {
    let by = u64::try_from(by.as_millis()).expect("the margins fit into u64 milliseconds");
    WallTime::from_millis(time.as_millis().saturating_add(by))
}

fn raise(hlc: &Hlc, data: &DataDir, wall: WallTime) -> Result<(), DataDirError> {
    let mark = after(wall, CLOCK_MARGIN).max(after(hlc.high_water(), 2 * TIMESTAMP_MARGIN));
    data.record_high_water(mark)?;
    hlc.raise_ceiling(mark);
    Ok(())
}

/// Keeps the mark ahead of the clock. Holds only weak references to the hybrid clock and the data
/// dir, so it ends with the node and does not keep the directory locked.
async fn keep_raising(hlc: Weak<Hlc>, data: Weak<DataDir>, clock: Arc<dyn Clock>) {
    let mut due = clock.now() + RAISE_INTERVAL;
    loop {
        tokio::time::sleep(clock.now().until_tick(CHECK_INTERVAL)).await;
        let (Some(hlc), Some(data)) = (hlc.upgrade(), data.upgrade()) else { return };
        if data.is_closed() {
            // New timestamps no longer leave this process. Lift the ceiling so that local caches
            // keep working.
            return hlc.raise_ceiling(after(clock.wall(), FOREVER));
        }
        let is_close = after(hlc.high_water(), TIMESTAMP_MARGIN) > hlc.ceiling();
        if clock.now() < due && !is_close {
            continue;
        }
        due = clock.now() + RAISE_INTERVAL;
        let wall = clock.wall();
        // A flush can be slow on a busy disk and must not block a runtime thread.
        let raised = data.probe(move |data| raise(&hlc, data, wall)).await;
        if let Some(Err(error)) = raised
            && !data.is_closed()
        {
            // This is safe: at the mark, the clock issues no timestamps and writes are refused.
            tracing::error!(%error, "cannot record the clock's high-water mark");
        }
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, NodeName, SystemClock};
    use purlin_store::{FaultyDisk, RealDisk};

    use super::*;

    fn node(name: &str) -> NodeId {
        NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
    }

    #[tokio::test]
    async fn the_mark_is_raised_when_a_remote_timestamp_exceeds_it() {
        let disk = FaultyDisk::new(1);
        let system: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let data = Arc::new(DataDir::open(disk.mount(), "/data".as_ref()).unwrap());
        let here = clock(&node("n1"), Some(&data), &system).unwrap();
        let there = Hlc::new(&node("n2"));
        let remote = there.now(after(system.wall(), Duration::from_secs(8))).unwrap();
        assert!(
            here.observe(remote, system.wall()).is_err(),
            "the mark is still below the timestamp"
        );
        let deadline = system.now() + Duration::from_secs(60);
        let issued = loop {
            match here.now(system.wall()) {
                Ok(issued) => break issued,
                Err(error) => assert!(system.now() < deadline, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert!(issued > remote);
    }

    #[tokio::test]
    async fn repeated_restarts_keep_timestamps_within_the_drift_limit() {
        let disk = FaultyDisk::new(1);
        let system: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let started = system.wall();
        for _incarnation in 0..4 {
            let data = Arc::new(DataDir::open(disk.mount(), "/data".as_ref()).unwrap());
            let issued = clock(&node("n1"), Some(&data), &system).unwrap().now(system.wall());
            let ahead = issued.unwrap().millis().as_millis() - started.as_millis();
            let passed = system.wall().as_millis() - started.as_millis();
            let drift_max = purlin_core::hlc::DRIFT_MAX_DEFAULT.as_millis();
            assert!(u128::from(ahead) < drift_max + u128::from(passed), "{ahead} ms ahead");
        }
    }

    #[tokio::test]
    async fn a_restart_with_an_earlier_wall_clock_repeats_no_timestamp() {
        let dir = tempfile::tempdir().unwrap();
        let id = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
        let system: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let data = || Arc::new(DataDir::open(RealDisk::shared(), dir.path()).unwrap());
        let held = data();
        let first = clock(&id, Some(&held), &system).unwrap();
        let issued = first.now(system.wall()).unwrap();
        drop((first, held));
        let second = clock(&id, Some(&data()), &system).unwrap();
        let long_ago = WallTime::from_millis(5);
        assert!(second.now(long_ago).unwrap() > issued);
    }
}
