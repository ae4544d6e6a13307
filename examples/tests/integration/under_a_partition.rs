//! Shows how to test your own service under a partition. The test uses virtual time, takes about a
//! second and is deterministic.
//!
//! The service counts page visits on the node that receives them, and any node can report the
//! count. The test creates a partition, sends a call across it, counts visits on both sides, and
//! heals it. Without a simulator this would take minutes and a second machine. A different seed
//! changes the message timing.

use purlin::{
    core::Outcome,
    net::rpc::{Method, Rejection},
    prelude::*,
};
use purlin_sim::{Failure, World, condition::members, ms, secs};

const VISIT: Method<String, i64> = Method::new("pages.visit");

/// The service under test. It counts a page visit and returns the total in the local replica.
async fn pages(node: Node) {
    let counts = node.crdt().clone();
    let visit = move |_context, page: String| {
        let counted = counts.add(page, 1).map_err(|error| Rejection::new(error.to_string()));
        async move { counted.map(|count| i64::try_from(count).unwrap_or(i64::MAX)) }
    };
    node.rpc().serve(VISIT, visit).expect("served once per node");
    node.stopped().await;
}

fn visit(world: &mut World, from: &str, at: &'static str) -> Result<Result<i64, Outcome>, Failure> {
    world.on(from, async move |node| {
        let (at, page) = (NodeName::parse(at).expect("a name"), "/home".to_owned());
        let called = node.rpc().call(&at, VISIT, &page, secs(1)).await;
        called.map_err(|error| error.outcome())
    })
}

#[test]
fn visits_on_both_sides_of_a_partition_are_counted() -> Result<(), Failure> {
    let mut world = World::new(7);
    for name in ["paris", "lyon", "nice"] {
        world.start_running(name, pages)?;
    }
    world.until(members(["paris", "lyon", "nice"]), secs(10))?;
    assert_eq!(visit(&mut world, "lyon", "paris")?, Ok(1));

    world.partition(["paris"], ["lyon", "nice"]);
    // The call was sent but not answered, so its outcome is unknown. In this test it is not
    // counted.
    assert_eq!(visit(&mut world, "lyon", "paris")?, Err(Outcome::Unknown));
    for _ in 0..3 {
        visit(&mut world, "lyon", "nice")?.expect("both nodes are on the same side");
    }
    world.at("paris", |node| node.crdt().add("/home", 1).is_ok());
    world.crash("nice").run_for(ms(500))?.restart("nice")?;

    world.heal().until(
        ("every node to count all visits", |world: &World| {
            for name in world.running() {
                let count = world.at(&name, |node| node.crdt().get(b"/home").map(|it| it.count()));
                if count.flatten() != Some(5) {
                    return Err(format!("{name} counts {count:?}"));
                }
            }
            Ok(())
        }),
        secs(10),
    )?;
    Ok(())
}
