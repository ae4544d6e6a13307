use proptest::prelude::*;
use purlin_core::{Hlc, Incarnation, WallTime};
use purlin_process::{Metadata, ProcessId};

use super::*;

fn node(name: &str, incarnation: u64) -> NodeId {
    NodeId::new(NodeName::parse(name).unwrap(), Incarnation(incarnation))
}

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

/// The row `number` of `owner`, first written at `since` and last at `version`.
fn row(owner: &NodeId, number: u64, space: Space, key: &str, since: u64, version: u64) -> Input {
    let stamp = |millis| Hlc::new(owner).now(WallTime::from_millis(millis)).unwrap();
    let at = RowKey { owner: owner.clone(), number };
    let entry = Entry {
        at: at.clone(),
        space,
        scope: "default".into(),
        key: key.into(),
        process: Some(ProcessId(number)),
        kind: "Cart".into(),
        metadata: Metadata::default(),
        since: stamp(since),
        version: stamp(version),
        local: None,
    };
    Input::Row(at, Some(RowValue::Held(Arc::new(entry))))
}

fn name(owner: &NodeId, number: u64, key: &str, since: u64) -> Input {
    row(owner, number, Space::Unique, key, since, since)
}

fn ends(owner: &NodeId, number: u64, end: EndReason) -> Input {
    Input::Row(RowKey { owner: owner.clone(), number }, Some(RowValue::Ended(end)))
}

/// The directory of `n1`, with its outputs rendered as short strings.
struct World {
    directory: Directory,
    now: Instant,
}

impl World {
    fn new() -> Self {
        let mut world =
            Self { directory: Directory::new(node("n1", 1), Duration::from_secs(60)), now: at(1) };
        let present = |n| (node(n, 1), MemberStatus::Present);
        assert!(world.step(Input::Members(["n1", "n2", "n3"].map(present).to_vec())).is_empty());
        world
    }

    fn step(&mut self, input: Input) -> Vec<String> {
        let mut out = Vec::new();
        self.directory.step(self.now, input, &mut out);
        let side = |it: &Option<Arc<Entry>>| {
            it.as_ref().map_or_else(|| "-".to_owned(), |it| format!("{:?}", it.at))
        };
        out.iter()
            .map(|output| match output {
                Output::Changed(change) => {
                    let (before, now) = (side(&change.before), side(&change.now));
                    format!("{before} -> {now}: {}", change.why.as_str())
                }
                Output::Lost { mine, winner } => format!("{:?} lost to {:?}", mine.at, winner.at),
                Output::Sweep(at) => format!("sweep {at:?}"),
                Output::Restore(row) => format!("restore {:?}", row.at),
            })
            .collect()
    }

    fn members(&mut self, members: &[(&NodeId, MemberStatus)]) -> Vec<String> {
        let members = members.iter().map(|(node, status)| ((*node).clone(), *status));
        self.step(Input::Members(members.collect()))
    }
}

#[test]
fn a_row_is_hidden_only_while_its_node_is_down() {
    let (n1, n2) = (node("n1", 1), node("n2", 1));
    let mut world = World::new();
    assert_eq!(world.step(name(&n2, 1, "a", 10)), ["- -> n2@1/1: registered"]);
    let down = [(&n1, MemberStatus::Present), (&n2, MemberStatus::Down)];
    assert_eq!(world.members(&down), ["n2@1/1 -> -: node_down"]);
    assert!(world.directory.holder("default", "a").is_none());
    assert!(world.step(row(&n2, 1, Space::Unique, "a", 10, 11)).is_empty(), "still hidden");
    let back = [(&n1, MemberStatus::Present), (&n2, MemberStatus::Present)];
    assert_eq!(world.members(&back), ["- -> n2@1/1: node_back"]);
    assert!(world.members(&back).is_empty());
    assert_eq!(world.directory.wake_at(), None, "nothing to sweep, nothing to wait for");
}

#[test]
fn a_name_taken_over_during_a_partition_stays_with_the_new_holder() {
    let (n1, n2) = (node("n1", 1), node("n2", 1));
    let mut world = World::new();
    world.step(name(&n2, 1, "a", 10));
    world.members(&[(&n1, MemberStatus::Present), (&n2, MemberStatus::Down)]);
    assert_eq!(world.step(name(&n1, 1, "a", 20)), ["- -> n1@1/1: registered"]);
    let healed = world.members(&[(&n1, MemberStatus::Present), (&n2, MemberStatus::Present)]);
    assert!(healed.is_empty(), "the later registration keeps the name: {healed:?}");
    assert!(world.step(ends(&n2, 1, EndReason::Conflict)).is_empty());
    assert_eq!(world.directory.holder("default", "a").unwrap().at.owner, n1);
}

#[test]
fn only_the_node_of_the_earlier_holder_reports_a_lost_conflict() {
    let (n1, n2, n3) = (node("n1", 1), node("n2", 1), node("n3", 1));
    let mut world = World::new();
    world.step(name(&n1, 1, "a", 10));
    assert_eq!(
        world.step(name(&n2, 1, "a", 11)),
        ["n1@1/1 -> n2@1/1: conflict", "n1@1/1 lost to n2@1/1"]
    );
    assert!(world.step(ends(&n1, 1, EndReason::Conflict)).is_empty());
    // A conflict between two other nodes produces no `Lost` output here.
    assert_eq!(world.step(name(&n3, 1, "a", 12)), ["n2@1/1 -> n3@1/1: conflict"]);
    assert!(world.step(ends(&n2, 1, EndReason::Conflict)).is_empty());
    assert_eq!(world.step(ends(&n3, 1, EndReason::Normal)), ["n3@1/1 -> -: normal"]);
}

#[test]
fn the_earlier_holder_gets_the_name_when_the_later_one_exits() {
    let (n2, n3) = (node("n2", 1), node("n3", 1));
    let mut world = World::new();
    world.step(name(&n2, 1, "a", 10));
    world.step(name(&n3, 1, "a", 11));
    let crashed = EndReason::Crashed("boom".into());
    assert_eq!(world.step(ends(&n3, 1, crashed)), ["n3@1/1 -> n2@1/1: crashed"]);
}

#[test]
fn one_node_sweeps_the_rows_of_an_ended_incarnation() {
    let (n1, n2, n3) = (node("n1", 1), node("n2", 1), node("n3", 1));
    for (status, why) in [
        (MemberStatus::Left { drained: true }, "node_drained"),
        (MemberStatus::Left { drained: false }, "node_left"),
        (MemberStatus::Superseded, "node_restarted"),
    ] {
        let mut world = World::new();
        world.step(name(&n2, 1, "a", 10));
        let members = [(&n1, MemberStatus::Present), (&n2, status), (&n3, MemberStatus::Present)];
        assert_eq!(world.members(&members), [format!("n2@1/1 -> -: {why}")]);
        assert!(world.step(Input::Woke).is_empty(), "other nodes may not know the reason yet");
        world.now = world.directory.wake_at().unwrap();
        assert_eq!(world.now, at(6));
        assert_eq!(world.step(Input::Woke), ["sweep n2@1/1"]);
        assert!(world.step(Input::Woke).is_empty(), "one batch at a time");
        assert!(world.step(Input::Row(RowKey { owner: n2.clone(), number: 1 }, None)).is_empty());
        assert_eq!(world.directory.wake_at(), None);
    }
    // n0 sorts before this node, so n0 is the sweeper.
    let mut world = World::new();
    world.step(name(&n2, 1, "a", 10));
    let n0 = node("n0", 1);
    let later = node("n2", 2);
    world.members(&[
        (&n0, MemberStatus::Present),
        (&n1, MemberStatus::Present),
        (&later, MemberStatus::Present),
    ]);
    assert_eq!(world.directory.wake_at(), None);
    assert!(world.step(Input::Woke).is_empty());
}

#[test]
fn rows_of_an_unknown_node_are_kept_for_a_bounded_time() {
    let (n1, n4) = (node("n1", 1), node("n4", 1));
    let mut world = World::new();
    assert!(world.step(name(&n4, 1, "a", 10)).is_empty());
    assert_eq!(world.directory.wake_at(), Some(at(61)));
    let both = [(&n1, MemberStatus::Present), (&n4, MemberStatus::Present)];
    assert_eq!(world.members(&both), ["- -> n4@1/1: registered"]);
    let mut world = World::new();
    world.step(name(&n4, 1, "a", 10));
    world.now = at(61);
    assert!(world.step(Input::Woke).is_empty());
    world.now = at(66);
    assert_eq!(world.step(Input::Woke), ["sweep n4@1/1"], "the owner never joined");
    assert_eq!(world.members(&both), ["- -> n4@1/1: node_back"], "the owner joined late");
}

#[test]
fn a_local_row_removed_by_another_node_is_restored() {
    let n1 = node("n1", 1);
    let mut world = World::new();
    world.step(name(&n1, 1, "a", 10));
    assert_eq!(world.step(Input::Row(RowKey { owner: n1, number: 1 }, None)), ["restore n1@1/1"]);
    assert!(world.directory.holder("default", "a").is_some());
}

#[test]
fn an_older_version_of_a_row_is_ignored() {
    let n2 = node("n2", 1);
    let mut world = World::new();
    assert_eq!(world.step(row(&n2, 1, Space::Group, "g", 5, 9)), ["- -> n2@1/1: registered"]);
    assert!(world.step(row(&n2, 1, Space::Group, "g", 5, 8)).is_empty());
    assert_eq!(world.step(row(&n2, 1, Space::Group, "g", 5, 10)), ["n2@1/1 -> n2@1/1: updated"]);
}

#[test]
fn counts_include_only_the_visible_rows() {
    let (n1, n2) = (node("n1", 1), node("n2", 1));
    let mut world = World::new();
    world.step(row(&n2, 1, Space::Group, "g", 5, 9));
    world.step(row(&n2, 1, Space::Group, "g", 5, 10));
    world.step(row(&n2, 2, Space::Group, "g", 6, 6));
    let counts = |world: &World| {
        world.directory.counts(Space::Group).map(|(_, count)| count).collect::<Vec<_>>()
    };
    assert_eq!(counts(&world), [2]);
    assert_eq!(world.directory.counts(Space::Unique).count(), 0);
    world.members(&[(&n1, MemberStatus::Present), (&n2, MemberStatus::Down)]);
    assert!(counts(&world).is_empty());
    world.step(ends(&n2, 1, EndReason::Asked));
    world.members(&[(&n1, MemberStatus::Present), (&n2, MemberStatus::Present)]);
    assert_eq!(counts(&world), [1]);
}

/// Renders the directory's visible state for comparison.
fn snapshot(directory: &Directory) -> Vec<String> {
    let names = directory.names.iter().map(|(name, holders)| {
        format!("{} = {:?}", name.key, holders.last().expect("no empty list is kept").at)
    });
    names.chain(directory.visible().map(|row| format!("{:?} {:?}", row.at, row.version))).collect()
}

proptest! {
    /// The visible state does not depend on the order of inputs, and the emitted changes reproduce
    /// it.
    #[test]
    fn the_visible_rows_do_not_depend_on_the_order_of_inputs(
        rows in prop::collection::vec((0..4_usize, 0..6_u64, 0..3_u64, 0..2_u8, 0..100_u64), 1..40),
        statuses in prop::collection::vec(0..4_u8, 4),
        order in prop::collection::vec(any::<prop::sample::Index>(), 60),
    ) {
        let nodes = ["n1", "n2", "n3", "n4"].map(|n| node(n, 1));
        let status = |code: u8| match code {
            0 => MemberStatus::Present,
            1 => MemberStatus::Down,
            2 => MemberStatus::Left { drained: false },
            _ => MemberStatus::Superseded,
        };
        let last: BTreeMap<(usize, u64), Input> = rows
            .iter()
            .map(|&(owner, number, key, space, since)| {
                let space = if space == 0 { Space::Unique } else { Space::Shared };
                // Owners never change the key of a row.
                let key = format!("k{}", (key + number) % 3);
                ((owner, number), row(&nodes[owner], number, space, &key, since, since + 1))
            })
            .collect();
        let members = Input::Members(
            nodes.iter().zip(&statuses).map(|(n, &code)| (n.clone(), status(code))).collect(),
        );
        let all_present = nodes.iter().map(|n| (n.clone(), MemberStatus::Present)).collect();
        let straight: Vec<Input> = std::iter::once(Input::Members(all_present))
            .chain(last.values().cloned())
            .chain([members.clone()])
            .collect();
        let mut mixed = straight.clone();
        for (n, index) in order.iter().enumerate().take(mixed.len()) {
            let other = index.index(mixed.len());
            mixed.swap(n, other);
        }
        mixed.push(members);
        let mut snapshots = Vec::new();
        for inputs in [straight, mixed] {
            let mut directory = Directory::new(node("n1", 1), Duration::from_secs(60));
            let mut reported: BTreeMap<String, RowKey> = BTreeMap::new();
            for input in inputs {
                let mut out = Vec::new();
                directory.step(at(1), input, &mut out);
                for output in out {
                    let Output::Changed(change) = output else { continue };
                    let of = change.entry();
                    let key = match of.space {
                        Space::Unique => format!("unique {}", of.key),
                        _ => format!("{:?}", of.at),
                    };
                    let before = reported.remove(&key);
                    prop_assert_eq!(before, change.before.as_ref().map(|it| it.at.clone()));
                    reported.extend(change.now.map(|it| (key, it.at.clone())));
                }
            }
            let unique = directory.names.len();
            let shared = directory.visible().filter(|it| it.space == Space::Shared).count();
            prop_assert_eq!(reported.len(), unique + shared);
            snapshots.push(snapshot(&directory));
        }
        prop_assert_eq!(&snapshots[0], &snapshots[1]);
    }
}
