//! Runs the programs of the guide that have no binary of their own. Each asserts its results.

#![expect(clippy::print_stdout, reason = "the programs of the guide print their results")]

mod cache;
mod machine;
mod presence;

#[test]
fn a_cached_value_is_loaded_once_and_invalidated_on_other_nodes() {
    cache::main().unwrap();
}

#[test]
fn a_replicated_machine_gives_a_seat_to_one_buyer() {
    machine::main().unwrap();
}

#[test]
fn a_presence_is_visible_on_other_nodes_until_its_guard_is_dropped() {
    presence::main().unwrap();
}
