//! A fault-free scenario that measures the simulator's speed.

use super::{Scenario, setup::form_cluster};
use crate::{Failure, World, condition::converged, ms, secs};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "steady",
    about: "five nodes with one second of traffic per step and no faults; measures the \
            simulator's speed",
    steps: 20,
    one_in: 5,
    run,
    build: |world| world,
};

fn run(world: &mut World, steps: u32) -> Result<(), Failure> {
    let names = form_cluster(world, 5)?;
    super::services::serve_echo(world, &names)?;
    for name in &names {
        world.spawn(name, async move |node| {
            let subscribed = node.pubsub().subscribe("steady");
            let mut subscription = subscribed.expect("the topic is a valid pattern");
            while subscription.recv().await.is_some() {}
        });
    }
    let mut rng = world.rng();
    for _second in 0..steps {
        // A hundred writes, ten publications and ten calls a second.
        for tenth in 0..10 {
            let name = &names[rng.below(5)];
            world.at(name, |node| node.pubsub().publish("steady", "news").is_ok());
            super::services::spawn_echo_call(world, name, &names[tenth % 5]);
            for _ in 0..10 {
                let name = &names[rng.below(5)];
                let key = format!("key-{}", rng.below(1_000));
                world.at(name, |node| node.crdt().put(key, "value", None).is_ok());
                world.run_for(ms(10))?;
            }
        }
    }
    world.until(converged(), secs(5))?;
    Ok(())
}
