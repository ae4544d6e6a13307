//! A group as its users see it: commands that end in one of three ways, and reads that say what they
//! promise.
//!
//! Any node may use a group, member or not. A command goes to the leader, at most once per attempt; while
//! it is certain that nothing was done, it is tried again until its deadline. Once nobody can tell, it is
//! tried again only because it carries a number in a session, by which the machine knows it again.
//!
//! - here: [`Group`], and what is behind it without the type of its machine
//! - `commands`, `reads`: how they find who can do them; `peers`: whom to ask; `status`: how it stands

mod commands;
mod peers;
mod reads;
mod status;

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    marker::PhantomData,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use purlin_cluster::{MembersRpc, Selector};
use purlin_core::{Clock, NodeName, watch};
use purlin_ring::Bucket;
use purlin_store::shared::Room;
use tokio::{sync::Notify, time::Instant};

use crate::{
    engine::Engine,
    error::{CommandError, ReadError},
    hosted::{Answer, ClientSession, Hosted},
    machine::Machine,
};

pub use crate::engine::Role;
use commands::ATTEMPT_MAX;
pub(crate) use commands::{Forwarded, PAUSE, PROPOSE, TURN};
pub(crate) use peers::{ASK_WITHIN, ROOM, SUPPORTED};
use reads::HELD_MAX;
pub(crate) use reads::{Indexed, QUESTION, READ_INDEX, When};
pub use status::{FollowerStatus, GroupStatus};

/// Promises of a read, each a type of its own: a function that takes a `Seen<_, Linearizable>` cannot be
/// handed anything older.
pub mod guarantee {
    /// As of a moment during the read: it sees every command that was answered before it began. Asked of
    /// a majority; no clock is believed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Linearizable {}

    /// As [`Linearizable`], as long as no two members' monotonic clocks differ in rate by more than a
    /// tenth. Answered by the leader alone.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Leased {}

    /// As of a moment that is no longer ago than the reader said.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Bounded {}

    /// As of some moment: what this member happens to have.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Stale {}
}

use guarantee::{Bounded, Leased, Linearizable, Stale};

/// What a read saw, with its promise in the type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen<T, G> {
    /// What it saw.
    pub value: T,
    /// The last entry of the log that the state it saw contains.
    pub index: u64,
    promise: PhantomData<G>,
}

impl<T, G> Seen<T, G> {
    fn new((index, value): (u64, T)) -> Self {
        Self { value, index, promise: PhantomData }
    }

    /// What it saw, without its promise.
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T, G> Deref for Seen<T, G> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// What came of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Done<R> {
    /// What the machine answered.
    pub reply: R,
    /// The place of the attempt that was answered in the group's log.
    pub index: u64,
}

/// A group without the type of its machine.
pub(crate) struct Shell {
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) me: NodeName,
    /// Whom to ask while nobody is known to lead.
    pub(crate) voters: BTreeSet<NodeName>,
    pub(crate) rpc: MembersRpc,
    /// Whether the disk of this node has room.
    pub(crate) room: Room,
    /// Of a member: another one after the group was opened again.
    engine: RwLock<Option<Engine>>,
    /// Whether the group has ended for good, as far as this node has heard.
    over: watch::Sender<bool>,
    leader_changes: AtomicU64,
    /// When the last of them were.
    lately: Mutex<VecDeque<Instant>>,
    /// Who led when last heard of; of use where there is no engine.
    hint: Mutex<Option<NodeName>>,
    /// How often somebody was asked who may know.
    turn: AtomicUsize,
    session: tokio::sync::Mutex<()>,
    slots: Mutex<Option<ClientSession>>,
    /// A slot became free.
    freed: Notify,
    /// When an index was last asked for, on the continuous clock, and what it was.
    bounded: Mutex<Option<(purlin_core::Instant, u64)>>,
    /// When it was last asked whether this node is a member.
    looked: Mutex<Option<Instant>>,
}

impl Shell {
    pub(crate) fn new(
        name: String,
        id: u64,
        me: NodeName,
        voters: BTreeSet<NodeName>,
        rpc: MembersRpc,
        room: Room,
        engine: Option<Engine>,
    ) -> Self {
        Self {
            name,
            id,
            me,
            voters,
            rpc,
            room,
            engine: RwLock::new(engine),
            over: watch::Sender::new(false),
            leader_changes: AtomicU64::new(0),
            lately: Mutex::default(),
            hint: Mutex::new(None),
            turn: AtomicUsize::new(0),
            session: tokio::sync::Mutex::new(()),
            slots: Mutex::new(None),
            freed: Notify::new(),
            bounded: Mutex::new(None),
            looked: Mutex::new(None),
        }
    }

    /// Of a member: what runs the group here now.
    pub(crate) fn engine(&self) -> Option<Engine> {
        self.engine.read().clone()
    }

    /// From now on this runs the group here.
    pub(crate) fn run_by(&self, engine: Engine) {
        *self.engine.write() = Some(engine);
    }

    /// From now on this node only asks. What ran the group here is to be stopped.
    pub(crate) fn leave(&self) -> Option<Engine> {
        self.engine.write().take()
    }

    /// The group has ended for good.
    pub(crate) fn end(&self) {
        self.engine.write().take();
        self.over.send_replace(true);
    }

    fn is_over(&self) -> bool {
        *self.over.borrow()
    }

    /// Whether this node has left the cluster, so that no other member answers it. The only voter needs none:
    /// it takes commands until it is stopped.
    fn has_left(&self) -> bool {
        self.rpc.cluster().has_left() && !self.engine().is_some_and(|engine| engine.is_alone())
    }

    /// Waits until the group has ended for good.
    ///
    /// # Cancel safety
    /// Safe: it only looks.
    pub(crate) async fn over(&self) {
        let mut changes = self.over.subscribe();
        // The sender lives in `self`.
        drop(changes.wait_for(|over| *over).await);
    }

    /// Waits until this member has applied entry `index`, also when the group is opened again meanwhile.
    async fn reached(&self, index: u64) -> Result<(), ReadError> {
        loop {
            let engine = self.member()?;
            tokio::select! {
                biased;
                () = engine.applied().reached(index) => return Ok(()),
                () = engine.ended() => tokio::time::sleep(PAUSE.1).await,
            }
        }
    }

    /// As [`Shell::reached`], for as long as this node is a member.
    async fn awaited(&self, index: u64) -> Result<(), ReadError> {
        tokio::select! {
            biased;
            reached = self.reached(index) => reached,
            not_member = self.left_out() => Err(not_member),
        }
    }

    fn no_leader(&self) -> CommandError {
        CommandError::NoLeader { group: self.name.clone() }
    }

    fn no_quorum(&self) -> CommandError {
        CommandError::NoQuorum { group: self.name.clone() }
    }

    fn left(&self) -> CommandError {
        CommandError::Left { group: self.name.clone(), node: self.me.clone() }
    }

    fn stopped(&self, node: &NodeName) -> CommandError {
        CommandError::Stopped { group: self.name.clone(), node: node.clone() }
    }
}

/// A group of the machine `M`. Cheap to clone; the group itself belongs to the node.
///
/// # Guarantees
/// Healthy: a command that was answered is on the disks of a majority, and every later linearizable read
/// sees it. A minority gone: the same. A majority gone or cut off: commands end as not done, or as unknown
/// when they were under way; linearizable and leased reads are refused within an election timeout;
/// stale ones go on. One-way cut: as if both ways were cut, for whoever cannot be heard. Clocks that jump:
/// no effect. Restarted: what was answered is there.
pub struct Group<M> {
    shell: Arc<Shell>,
    machine: PhantomData<fn() -> M>,
}

impl<M> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self { shell: Arc::clone(&self.shell), machine: PhantomData }
    }
}

impl<M> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {} on {}", self.shell.name, self.shell.me)
    }
}

impl<M: Machine> Group<M> {
    pub(crate) fn new(shell: Arc<Shell>) -> Self {
        Self { shell, machine: PhantomData }
    }

    /// What it is called.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shell.name
    }

    /// Its number, which its name decides.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.shell.id
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.shell.me
    }

    /// The clock of this node.
    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        self.shell.rpc.clock()
    }

    /// Whether this node is a member: it has the state, and can read it.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.shell.member().is_ok()
    }

    /// Who leads, as far as this node has heard.
    #[must_use]
    pub fn leader(&self) -> Option<NodeName> {
        match self.shell.engine() {
            Some(engine) => engine.leader(),
            None => self.shell.hint.lock().clone(),
        }
    }

    /// Has `command` applied, exactly once, wherever the leader is.
    ///
    /// # Units and limits
    /// `within` runs on the local monotonic clock from this call. Requests are at most
    /// [`REQUEST_BYTES_MAX`](crate::hosted::REQUEST_BYTES_MAX) long; at most
    /// [`WINDOW`](crate::hosted::WINDOW) commands of a node wait at a time, further ones for those.
    ///
    /// # Errors
    /// [`CommandError`]; [`CommandError::outcome`] says whether it may have been done.
    ///
    /// # Guarantees
    /// Applied at most once for each call, even if it has to be sent again because a leader changed or a
    /// connection ended, unless this node is silent for five minutes in between. Two calls of one caller,
    /// the second made after the first has returned, are applied in that order.
    ///
    /// # Cancel safety
    /// Dropping the future leaves it open whether it is done; treat it as unknown.
    ///
    /// # Source
    /// Ongaro 2014 §6.3.
    pub async fn command(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Done<M::Reply>, CommandError> {
        let deadline = Instant::now() + within;
        let build = |slot| Hosted::<M>::request(command, slot).encode();
        done(self.shell.submit_once(build, deadline).await?)
    }

    /// As [`Group::command`], for what can wait: the leader takes it in when no other command waits for a
    /// majority there.
    ///
    /// # Units and limits
    /// A leader that is never idle takes one in every 100 ms, in the order in which they came. At most 1,024
    /// wait there.
    ///
    /// # Errors
    /// As [`Group::command`]; [`CommandError::Full`] when too many wait.
    ///
    /// # Guarantees
    /// As [`Group::command`], but later commands may be applied before it.
    ///
    /// # Cancel safety
    /// As [`Group::command`].
    pub async fn command_low(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Done<M::Reply>, CommandError> {
        let deadline = Instant::now() + within;
        self.shell.turn(deadline).await?;
        self.command(command, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Has `command` applied, sent once: it is not numbered, so when nobody can tell what came of it, it
    /// is not sent again. For commands that may be applied twice, and for those that know themselves
    /// again.
    ///
    /// # Errors
    /// As [`Group::command`].
    ///
    /// # Cancel safety
    /// As [`Group::command`].
    pub async fn command_unnumbered(
        &self,
        command: &M::Command,
        within: Duration,
    ) -> Result<Done<M::Reply>, CommandError> {
        let deadline = Instant::now() + within;
        let request = Hosted::<M>::request(command, None).encode();
        done(self.shell.submit(&request, deadline, false).await?)
    }

    /// Goes on with the machine after a command halted it.
    ///
    /// # Errors
    /// As [`Group::command`].
    pub async fn resume(&self, within: Duration) -> Result<(), CommandError> {
        self.shell.resume(Instant::now() + within).await
    }

    /// Reads what every command that was answered before this call has left.
    ///
    /// The leader is asked for its place in the log and has a majority confirm that it leads; then this
    /// member waits until it has come as far, and reads here. On the leader that is one round trip to the
    /// nearest of a majority, shared by all who wait; no disk is touched.
    ///
    /// # Errors
    /// [`ReadError`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn linearizable<R>(
        &self,
        within: Duration,
        read: impl FnOnce(&M) -> R,
    ) -> Result<Seen<R, Linearizable>, ReadError> {
        let deadline = Instant::now() + within;
        self.shell.caught_up(deadline).await?;
        self.shell.look(deadline, |machine| read(of(machine))).await.map(Seen::new)
    }

    /// Reads on the leader, under its lease: at once, without asking anybody.
    ///
    /// # Errors
    /// [`ReadError::NotLeader`] on other members, [`ReadError::NoQuorum`] without a lease: ask again with
    /// [`Group::linearizable`]. The leader of a group that nobody has used for some seconds has none; being
    /// asked for it, it gets one.
    ///
    /// # Guarantees
    /// As [`guarantee::Leased`]. A lease lasts nine tenths of the shortest time in which the others could
    /// elect somebody, counted from when a majority was last asked something that it answered.
    pub fn leased<R>(&self, read: impl FnOnce(&M) -> R) -> Result<Seen<R, Leased>, ReadError> {
        let engine = self.shell.member()?;
        engine
            .read_leased(|machine| read(of(machine)))
            .map(Seen::new)
            .map_err(|error| self.shell.engine_error(error))
    }

    /// Reads what this member has, if that is no older than `age_max`; otherwise catches up with the
    /// leader first.
    ///
    /// # Errors
    /// [`ReadError`], when it would have to catch up and cannot in time.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn bounded<R>(
        &self,
        age_max: Duration,
        within: Duration,
        read: impl FnOnce(&M) -> R,
    ) -> Result<Seen<R, Bounded>, ReadError> {
        let applied = self.shell.member()?.applied().index();
        let now = self.clock().continuous();
        let is_fresh = |(asked, _): &(purlin_core::Instant, u64)| now - *asked <= age_max;
        let known = self.shell.bounded.lock().filter(is_fresh);
        let has_it = known.is_some_and(|(_, index)| applied >= index);
        let deadline = Instant::now() + within;
        if !has_it {
            self.shell.caught_up(deadline).await?;
        }
        self.shell.look(deadline, |machine| read(of(machine))).await.map(Seen::new)
    }

    /// Reads what this member has, however old that is.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    pub fn stale<R>(&self, read: impl FnOnce(&M) -> R) -> Result<Seen<R, Stale>, ReadError> {
        let engine = self.shell.member()?;
        Ok(Seen::new(engine.read_here(|machine| read(of(machine)))))
    }

    /// Waits until this member has applied entry `index`, however long that takes. [`Done::index`] of a
    /// command then shows in [`Group::stale`] here.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    ///
    /// # Cancel safety
    /// Safe: it only looks.
    pub async fn applied(&self, index: u64) -> Result<(), ReadError> {
        self.shell.awaited(index).await
    }

    /// Waits until this member has applied something after entry `seen`, and says what it has come to.
    ///
    /// # Errors
    /// [`ReadError::NotMember`].
    ///
    /// # Cancel safety
    /// Safe: it only looks.
    pub async fn applied_after(&self, seen: u64) -> Result<u64, ReadError> {
        self.shell.awaited(seen.saturating_add(1)).await?;
        Ok(self.shell.member()?.applied().index())
    }

    /// Has the leader answer a question that the machine understands ([`Machine::tell`]): for nodes that
    /// are no members, and so have nothing to look at with [`Group::linearizable`].
    ///
    /// # Errors
    /// [`ReadError`]; [`ReadError::NotMember`] when the members do not understand the question.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn ask(
        &self,
        question: &[u8],
        within: Duration,
    ) -> Result<Seen<Vec<u8>, Linearizable>, ReadError> {
        let deadline = Instant::now() + within;
        self.shell.question(When::Now, question, deadline).await.map(Seen::new)
    }

    /// Has a member that has applied entry `behind` answer a question as soon as the answer is news; also
    /// now and then when it is none, so that a question can go on from there. On a member, that is this
    /// one. Waits as long as nobody answers.
    ///
    /// # Errors
    /// [`ReadError::NotMember`] when the members do not understand the question, [`ReadError::Left`] when this
    /// node has left the cluster.
    ///
    /// # Guarantees
    /// With [`Seen::index`] of the answer before as `behind`, answers never go back in time.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn news(
        &self,
        question: &[u8],
        behind: u64,
    ) -> Result<Seen<Vec<u8>, Stale>, ReadError> {
        loop {
            let deadline = Instant::now() + HELD_MAX + ATTEMPT_MAX;
            match self.shell.question(When::News(behind), question, deadline).await {
                Ok(answer) => return Ok(Seen::new(answer)),
                Err(error @ (ReadError::NotMember { .. } | ReadError::Left { .. })) => {
                    return Err(error);
                }
                // A partition heals, and then there is news.
                Err(_) => {}
            }
        }
    }

    /// As [`Shell::able`].
    pub(crate) async fn able(&self, among: &Selector) -> Vec<Bucket<NodeName>> {
        self.shell.able(among).await
    }

    /// How it stands, as this member sees it; `None` where this node is no member.
    #[must_use]
    pub fn status(&self) -> Option<GroupStatus> {
        self.shell.status()
    }
}

fn of<M: Machine>(machine: &dyn crate::Erased) -> &M {
    // The group was made with this type: `Raft::group` compares the kinds.
    machine.machine().downcast_ref().expect("a group has one type of machine")
}

fn done<R: crate::machine::Stored>(
    (index, answer): (u64, Answer),
) -> Result<Done<R>, CommandError> {
    match answer {
        Answer::Done { reply } => match crate::hosted::decode_whole(&reply) {
            Ok(reply) => Ok(Done { reply, index }),
            Err(why) => Err(CommandError::ReplyLost(why)),
        },
        Answer::Forgotten | Answer::Acknowledged => {
            Err(CommandError::ReplyLost("it is no longer kept".to_owned()))
        }
        Answer::Halted { index, why } => Err(CommandError::Halted { index, why }),
        Answer::Poisoned { index, why } => Err(CommandError::Poisoned { index, why }),
        Answer::Undecodable { why } => Err(CommandError::Undecodable(why)),
        Answer::TooNew { since, version } => Err(CommandError::TooNew { since, version }),
        Answer::SessionsFull { limit } => Err(CommandError::SessionsFull(limit)),
        Answer::NoSession => Err(CommandError::Unknown),
        other @ (Answer::Noted | Answer::Opened { .. } | Answer::OutsideWindow { .. }) => {
            Err(CommandError::ReplyLost(format!("{other:?} to a command")))
        }
    }
}
