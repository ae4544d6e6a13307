//! Runs the retry storm in the simulator, whose results do not depend on the machine's load.

#[path = "../../src/retry_storm/storm.rs"]
mod storm;

use purlin_sim::World;

use self::storm::{LOAD, SLOW, recovery_seconds};

#[test]
fn only_the_guarded_service_recovers_from_a_retry_storm() {
    let mut world = World::new(1);
    world.start("a").unwrap();
    let results = world.on("a", |node| async move { storm::compare(node.processes()).await });
    let [unguarded, guarded] = results.unwrap().unwrap();
    for seconds in [unguarded, guarded] {
        assert!(seconds[SLOW.start - 1].goodput >= LOAD - 1, "{seconds:?}");
    }
    for second in &unguarded[SLOW.end + 1..] {
        assert!(second.handled > LOAD && second.goodput < LOAD / 4, "{unguarded:?}");
    }
    assert!(recovery_seconds(&guarded).is_some_and(|seconds| seconds <= 10), "{guarded:?}");
}
