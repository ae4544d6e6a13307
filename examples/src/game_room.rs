//! Game rooms that move to another node in the middle of a game.
//!
//! `cargo run -p examples --bin game_room`
//!
//! Three nodes in one program run twelve rooms, and two players score in all of them continuously.
//! Then the node `n2` is drained, as in a deploy. Each of its rooms hands off its scores to a new
//! instance on another node. Calls wait during the handoff, so players see no errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    io::{Write as _, stdout},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use purlin::{
    prelude::*,
    supervisor::{ChildOptions, Kind, KindError, StartContext, Supervisor},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const ROOMS: usize = 12;

type Scores = BTreeMap<String, u64>;

/// One game, with each player's score.
struct Room {
    name: String,
    scores: Scores,
}

#[purlin::server]
impl Room {
    #[init]
    fn open(name: String, scores: Scores) -> Self {
        Self { name, scores }
    }

    /// Adds a point for `player` and returns the new score.
    #[call]
    fn score(&mut self, player: String) -> u64 {
        let points = self.scores.entry(player).or_default();
        *points += 1;
        *points
    }

    #[call]
    fn scores(&self) -> Scores {
        self.scores.clone()
    }

    #[summary]
    fn summary(&self) -> String {
        format!("{}: {} players", self.name, self.scores.len())
    }
}

/// The child kind for rooms: how to start a room, and which state to hand off when it moves.
struct Rooms;

impl Kind for Rooms {
    const NAME: &'static str = "room";
    type Server = Room;
    type Args = String;
    type State = Scores;

    fn args(
        &self,
        name: String,
        birth: StartContext<Scores>,
    ) -> Result<(String, Scores), KindError> {
        Ok((name, birth.state.unwrap_or_default()))
    }

    fn hand_off(&self, room: &mut Room) -> Option<Scores> {
        Some(room.scores.clone())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut out = stdout();
    let authority = DevAuthority::new()?;
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let seeds: Vec<_> = nodes.iter().map(Node::cluster_addr).collect();
        let node = Node::builder().name(name).dev(&authority).join(seeds).start().await?;
        node.supervisor("rooms")?.register_kind(Rooms)?;
        nodes.push(node);
    }
    let rooms = nodes[0].supervisor("rooms")?;
    wait_until(|| rooms.hosts("room").len() == 3).await?;
    nodes[0].cluster().wait_for_members(3, TIMEOUT).await?;

    for n in 0..ROOMS {
        let name = format!("room {n}");
        rooms.start_child::<Rooms>(&name, &name, ChildOptions::default()).await?;
    }
    let on: BTreeSet<String> = rooms.counts().keys().map(|node| node.name.to_string()).collect();
    writeln!(out, "{ROOMS} rooms are open on {}", on.into_iter().collect::<Vec<_>>().join(", "))?;

    // The node that started a room can call it immediately. Other nodes receive its record slightly
    // later.
    let rooms_on_n3 = nodes[2].supervisor("rooms")?;
    wait_until(|| rooms_on_n3.count() == ROOMS).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let ada = tokio::spawn(play("ada", rooms.clone(), Arc::clone(&stop)));
    let bob = tokio::spawn(play("bob", rooms_on_n3, Arc::clone(&stop)));
    let score = RoomHandle::from(rooms.child::<Room>("room 0").address());
    while score.scores().await?.values().sum::<u64>() < 20 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let before = rooms.counts().get(nodes[1].id()).copied().unwrap_or(0);
    let progress = nodes[1].drain(None).await;
    writeln!(
        out,
        "n2 is drained: {}",
        if before > 0 { "its rooms moved to other nodes" } else { "it had none" }
    )?;
    if !progress.problems.is_empty() {
        return Err(progress.problems.join("; ").into());
    }
    stop.store(true, Ordering::Relaxed);
    let (ada, bob) = (ada.await??, bob.await??);
    writeln!(out, "ada and bob kept playing, and no call failed")?;

    let mut kept = 0;
    for n in 0..ROOMS {
        let room = RoomHandle::from(rooms.child::<Room>(&format!("room {n}")).address());
        kept += room.scores().await?.values().sum::<u64>();
    }
    assert_eq!(kept, ada + bob, "no point is lost or counted twice");
    writeln!(out, "every room has kept its score")?;
    Ok(())
}

/// Scores in every room until `stop` is set. Returns the total number of points.
async fn play(
    player: &'static str,
    rooms: Supervisor,
    stop: Arc<AtomicBool>,
) -> Result<u64, CallError> {
    let all: Vec<RoomHandle> = (0..ROOMS)
        .map(|n| RoomHandle::from(rooms.child::<Room>(&format!("room {n}")).address()))
        .collect();
    let mut points = 0;
    while !stop.load(Ordering::Relaxed) {
        for room in &all {
            room.score(player.to_owned()).await?;
            points += 1;
        }
    }
    Ok(points)
}

/// Polls until `condition` returns true, to wait for state from other nodes.
async fn wait_until(
    mut condition: impl FnMut() -> bool,
) -> Result<(), tokio::time::error::Elapsed> {
    tokio::time::timeout(TIMEOUT, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}
