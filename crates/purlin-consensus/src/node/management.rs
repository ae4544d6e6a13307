//! Management requests that any node can send to a leader: membership changes and transfers.

use std::{
    collections::BTreeSet,
    future::Future,
    pin::Pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_cluster::{DrainHook, Stage};
use purlin_core::postcard;
use purlin_core::{Deadline, NodeName, Outcome};
use purlin_net::rpc::Method;
use serde::{Deserialize, Serialize};

use super::{GroupError, Inner, ManageError, Raft, check_voters, leaving, space, voter_choice};
use crate::{
    engine::{ChangeError, Engine, ProposeError},
    error::CommandError,
    group::{BACKOFF, GroupState, Role},
    placement::Members,
    preference::tie_breaker,
};

/// The RPC method for management requests.
pub(super) const MANAGE: Method<(), ()> = Method::internal("raft.manage");

/// How long a draining node waits for a leadership transfer. On timeout the others hold an
/// election.
const DRAIN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the target of a transfer has to reply before the transfer is refused.
const TARGET_REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A management request to a leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum ManageRequest {
    Members {
        voters: BTreeSet<NodeName>,
        learners: BTreeSet<NodeName>,
        /// The members that the change replaces. It follows the request, where earlier releases ignore it.
        #[serde(skip)]
        replaces: Option<Members>,
    },
    Transfer {
        to: NodeName,
    },
    /// Readmit the member `name` with a new log.
    Readmit {
        name: NodeName,
        log: u64,
    },
    /// Remove the member `name`.
    Leave {
        name: NodeName,
    },
    /// Propose a membership with this many voters.
    Choose {
        voters: usize,
    },
}

impl ManageRequest {
    fn encode(&self) -> postcard::Result<Vec<u8>> {
        match self {
            Self::Members { replaces: Some(members), .. } => postcard::to_vec(&(self, members)),
            _ => postcard::to_vec(self),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> postcard::Result<Self> {
        let (mut request, rest) = postcard::take_from_bytes::<Self>(bytes)?;
        if let Self::Members { replaces, .. } = &mut request {
            *replaces = postcard::from_bytes(rest).ok();
        }
        Ok(request)
    }

    /// Whether the member policy must grant `vote` to `sender`. A learner may readmit or remove
    /// itself.
    pub(super) fn needs_vote(&self, sender: &NodeName) -> bool {
        match self {
            Self::Members { .. } | Self::Transfer { .. } => true,
            Self::Readmit { name, .. } | Self::Leave { name } => name != sender,
            Self::Choose { .. } => false,
        }
    }
}

/// The result of a management request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum ManageReply {
    Done,
    NotLeader(Option<NodeName>),
    NoQuorum,
    Refused(String),
    Stopped,
    Unknown,
    Chosen(Members),
}

impl From<ProposeError> for ManageReply {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::Refused(refused) => Self::Refused(refused.to_string()),
            ProposeError::Full { .. } => Self::Refused("too many pending commands".to_owned()),
            ProposeError::NoSpace => Self::Refused("the disk of the leader is full".to_owned()),
            ProposeError::Stopped => Self::Stopped,
            ProposeError::Lost => Self::Unknown,
        }
    }
}

impl From<Result<(), ChangeError>> for ManageReply {
    fn from(changed: Result<(), ChangeError>) -> Self {
        match changed {
            Ok(()) => Self::Done,
            Err(ChangeError::Refused(why)) => Self::Refused(why),
            Err(ChangeError::Propose(error)) => error.into(),
        }
    }
}

/// Converts a management reply to a `Result`. For [`ManageRequest::Choose`] it holds the chosen
/// members.
pub(super) fn into_result(
    name: &str,
    manage_reply: ManageReply,
) -> Result<Option<Members>, ManageError> {
    let group = name.to_owned();
    match manage_reply {
        ManageReply::Done => Ok(None),
        ManageReply::Chosen(members) => Ok(Some(members)),
        ManageReply::NotLeader(leader) => Err(ManageError::NotLeader { group, leader }),
        ManageReply::NoQuorum => Err(ManageError::NoQuorum(group)),
        ManageReply::Refused(why) => Err(ManageError::Refused(why)),
        ManageReply::Stopped => Err(ManageError::Stopped(group)),
        ManageReply::Unknown => Err(ManageError::Unknown(group)),
    }
}

/// Converts the error of a management request that was submitted as a command.
pub(super) fn manage_error(name: &str, error: CommandError) -> ManageError {
    match error {
        CommandError::NoLeader { group } => ManageError::NotLeader { group, leader: None },
        CommandError::NoQuorum { group } => ManageError::NoQuorum(group),
        CommandError::Stopped { group, .. } => ManageError::Stopped(group),
        error if error.outcome() == Outcome::Unknown => ManageError::Unknown(name.to_owned()),
        error => ManageError::Refused(error.to_string()),
    }
}

/// Changes the members, unless the new voters need a node that is about to stop.
///
/// A stop and a change both announce themselves before they look for the other, so at least one sees the other.
pub(super) async fn change(
    group_state: &GroupState,
    engine: &Engine,
    (voters, learners): (&BTreeSet<NodeName>, &BTreeSet<NodeName>),
    replaces: Option<&Members>,
    within: Duration,
) -> Result<(), ChangeError> {
    let (_announced, now) = (engine.announce_voters(voters), engine.status());
    if now.voters != *voters
        && now.leader.as_ref() == Some(engine.me())
        && let Some(registrar) = group_state.registrar.get()
        && let Some(why) =
            registrar.stop_refusal(&group_state.name, voters, &now.voters, within).await
    {
        return Err(ChangeError::Refused(why));
    }
    // A disk or a link can fail during the copy.
    let refusal = async {
        let registrar = group_state.registrar.get()?;
        registrar.voters_refusal(&group_state.name, voters, Some(&now.voters), within).await
    };
    engine.change(voters, learners, replaces, refusal).await
}

/// Runs a management request, if this node is the leader.
pub(super) async fn execute(
    group_state: &GroupState,
    engine: &Engine,
    operation: &ManageRequest,
    within: Duration,
) -> ManageReply {
    let done = async {
        match operation {
            ManageRequest::Members { voters, learners, replaces } => {
                let planned = replaces.as_ref().map(|it| voters - &it.voters).unwrap_or_default();
                for new in planned {
                    if !group_state.is_eligible(&new, TARGET_REPLY_TIMEOUT).await {
                        return ManageReply::Refused(format!(
                            "{new} has a full disk or an excluded log, did not reply or does not run the group"
                        ));
                    }
                }
                let now = engine.status();
                if now.leader.as_ref() == Some(engine.me()) {
                    for new in &(voters | learners) - &(&now.voters | &now.learners) {
                        let bytes = engine.copy_bytes().await;
                        if let Err(why) =
                            space::reserve_on(group_state, &new, bytes, TARGET_REPLY_TIMEOUT).await
                        {
                            return ManageReply::Refused(why);
                        }
                    }
                }
                change(group_state, engine, (voters, learners), replaces.as_ref(), within)
                    .await
                    .into()
            }
            ManageRequest::Readmit { name, log } => engine.readmit(name, *log).await.into(),
            ManageRequest::Transfer { to } => transfer_leadership(engine, to).await,
            ManageRequest::Leave { name } => {
                leaving::remove_member(group_state, engine, name, within).await
            }
            ManageRequest::Choose { voters } => {
                voter_choice::choose(group_state, engine, *voters).await
            }
        }
    };
    tokio::time::timeout(within, done).await.unwrap_or(ManageReply::Unknown)
}

async fn transfer_leadership(engine: &Engine, to: &NodeName) -> ManageReply {
    let status = engine.status();
    if !status.voters.contains(to) {
        return ManageReply::Refused(format!("{to} {}", Raft::NO_VOTER));
    }
    if status.leader.as_ref() == Some(to) {
        return ManageReply::Done;
    }
    // A transfer cannot be cancelled. The leader stops its heartbeats, so each failed transfer
    // costs an election.
    match tokio::time::timeout(TARGET_REPLY_TIMEOUT, wait_for_reply(engine, to)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return error.into(),
        Err(_) => {
            return ManageReply::Refused(format!(
                "{to} does not reply to the leader: choose another voter"
            ));
        }
    }
    let mut leads = engine.watch_leadership();
    let term = leads.now().term;
    if let Err(error) = engine.transfer(to).await {
        return error.into();
    }
    loop {
        let now = leads.now();
        match now.leader {
            Some(leader) if leader == *to => return ManageReply::Done,
            // Another member won the election. `NotLeader` would make the caller repeat the
            // transfer there.
            Some(_) if now.term > term => return ManageReply::Unknown,
            Some(_) | None => {}
        }
        if !leads.changed().await {
            // The transfer had already started when the group stopped.
            return ManageReply::Unknown;
        }
    }
}

/// Waits until the voter `name` replies to this leader.
async fn wait_for_reply(engine: &Engine, name: &NodeName) -> Result<(), ProposeError> {
    while !engine.is_followed_by(name).await? {
        tokio::time::sleep(BACKOFF.max()).await;
    }
    Ok(())
}

/// Transfers leadership of all groups when the node is drained.
pub(super) struct TransferOnDrain(pub(super) Weak<Inner>);

impl DrainHook for TransferOnDrain {
    fn name(&self) -> &str {
        "leaderships of groups"
    }

    fn stage(&self) -> Stage {
        Stage::Transfer
    }

    fn run(
        &self,
        deadline: Deadline,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        Box::pin(async move {
            let Some(inner) = self.0.upgrade() else { return Ok(()) };
            let raft = Raft(Arc::clone(&inner));
            let left = deadline.remaining(inner.clock.now()).unwrap_or_default();
            let view = inner.cluster.view();
            for status in raft.statuses().iter().filter(|status| status.role == Role::Leader) {
                // The voter with the least lag takes over fastest. Draining voters are excluded, so
                // if all nodes drain at once there is no transfer to wait for.
                let successor = status
                    .followers
                    .iter()
                    .filter(|follower| status.voters.contains(&follower.node))
                    .filter(|follower| {
                        view.get(&follower.node).is_some_and(purlin_cluster::Member::is_placeable)
                    })
                    .min_by_key(|follower| (follower.lag, tie_breaker(status.id, &follower.node)));
                let Some(successor) = successor else { continue };
                let within = left.min(DRAIN_TRANSFER_TIMEOUT);
                if let Err(error) = raft.transfer(&status.name, &successor.node, within).await {
                    // The others elect a leader after this node stops, which is slower but safe.
                    tracing::info!(group = status.name, %error, "leadership transfer failed");
                }
            }
            Ok(())
        })
    }
}

impl Raft {
    /// Resumes the machine of group `name` after a panic halted it on all members. The command that
    /// panicked is not applied again.
    ///
    /// # Errors
    /// [`ManageError`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown. Call again.
    pub async fn resume(&self, name: &str, within: Duration) -> Result<(), ManageError> {
        let group_state = self.group_state(name)?;
        let deadline = tokio::time::Instant::now() + within;
        group_state.resume(deadline).await.map_err(|error| manage_error(name, error))
    }

    /// Sets the members of group `name` to exactly `voters` and `learners`, which may involve
    /// several changes. New voters catch up before they vote. Any node with a handle to the group
    /// can call this. It finds the leader and forwards the request once.
    ///
    /// # Errors
    /// [`ManageError`]. [`ManageError::outcome`] says whether the change may have been made.
    /// Calling again with the same members completes a partial change. The change is refused if no
    /// majority of `voters` replies to the leader, or if their holds, disks or links leave none.
    /// Each new member needs the disk space for its copy.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may be partly done. Call again.
    ///
    /// # Source
    /// Ongaro 2014 §4.3 (joint consensus).
    pub async fn set_members(
        &self,
        name: &str,
        voters: &BTreeSet<NodeName>,
        learners: &BTreeSet<NodeName>,
        within: Duration,
    ) -> Result<(), ManageError> {
        let left = self.check_new_voters(name, voters, None, within).await?;
        self.replace_members(name, None, voters, learners, left).await
    }

    /// Asks the registrar whether `voters` would have a majority, and returns what is left of `within`.
    #[purlin_macros::compiled_once]
    pub(super) async fn check_new_voters(
        &self,
        name: &str,
        voters: &BTreeSet<NodeName>,
        replaced: Option<&BTreeSet<NodeName>>,
        within: Duration,
    ) -> Result<Duration, ManageError> {
        let Some(registrar) = self.0.registrar.get() else { return Ok(within) };
        let started = tokio::time::Instant::now();
        let refusal = registrar.voters_refusal(name, voters, replaced, within);
        match tokio::time::timeout(within, refusal).await {
            Ok(None) => Ok(within.saturating_sub(started.elapsed())),
            Ok(Some(why)) => Err(ManageError::Refused(why)),
            Err(_elapsed) => Err(ManageError::NoQuorum(name.to_owned())),
        }
    }

    /// The refusal of [`Raft::replace_members`] for a group with other members.
    #[doc(hidden)]
    pub const MEMBERS_CHANGED: &str = "the members of the group have changed meanwhile";
    /// A part of each refusal of voters that would stop their group.
    #[doc(hidden)]
    pub const NO_MAJORITY: &str = "would have no majority";
    /// The end of the refusal of [`Raft::transfer`] to a node without a vote.
    #[doc(hidden)]
    pub const NO_VOTER: &str = "does not vote in this group";

    /// As [`Raft::set_members`], but only if the group still has the members `replaces`. A step that was planned
    /// before a removal would otherwise add the removed node again. Each new voter needs free disk space. A
    /// refused change may have added learners.
    #[doc(hidden)]
    pub async fn replace_members(
        &self,
        name: &str,
        replaces: Option<Members>,
        voters: &BTreeSet<NodeName>,
        learners: &BTreeSet<NodeName>,
        within: Duration,
    ) -> Result<(), ManageError> {
        let refused = |error: GroupError| ManageError::Refused(error.to_string());
        check_voters(name, &voters.union(learners).cloned().collect()).map_err(refused)?;
        if voters.is_empty() {
            return Err(refused(GroupError::NoVoters(name.to_owned())));
        }
        if let Some(both) = voters.intersection(learners).next() {
            return Err(ManageError::Refused(format!(
                "{both} cannot be both a voter and a learner"
            )));
        }
        let left = match replaces.as_ref().map(|it| &it.voters).filter(|it| *it != voters) {
            None => within,
            replaced => self.check_new_voters(name, voters, replaced, within).await?,
        };
        let (voters, learners) = (voters.clone(), learners.clone());
        self.manage(name, ManageRequest::Members { voters, learners, replaces }, left).await
    }

    /// Transfers leadership of group `name` to the voter `to` and waits until it is the leader. Any
    /// node with a handle to the group can call this. It finds the leader and forwards the request
    /// once. `to` passes the leadership on if another voter has a better disk or better links.
    ///
    /// # Errors
    /// [`ManageError::Refused`] if `to` does not reply to the leader. If the outcome is unknown,
    /// the old leader may have stepped down, and any voter may become the leader. A failed transfer
    /// is not repeated.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the transfer.
    pub async fn transfer(
        &self,
        name: &str,
        to: &NodeName,
        within: Duration,
    ) -> Result<(), ManageError> {
        self.manage(name, ManageRequest::Transfer { to: to.clone() }, within).await
    }

    #[purlin_macros::compiled_once]
    pub(super) async fn manage(
        &self,
        name: &str,
        operation: ManageRequest,
        within: Duration,
    ) -> Result<(), ManageError> {
        into_result(name, self.send_to_leader(name, &operation, within).await?).map(drop)
    }

    /// Sends a management request to the leader of group `name`.
    pub(super) fn send_to_leader<'a>(
        &'a self,
        name: &'a str,
        operation: &'a ManageRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<ManageReply, ManageError>> {
        // Boxed, so that dependent crates do not compile the engine's code again.
        Box::pin(self.send_with_retries(name, operation, within))
    }

    async fn send_with_retries(
        &self,
        name: &str,
        operation: &ManageRequest,
        within: Duration,
    ) -> Result<ManageReply, ManageError> {
        let deadline = tokio::time::Instant::now() + within;
        let group_state = self.group_state(name)?;
        let body = operation.encode().map_err(|error| ManageError::Refused(error.to_string()))?;
        let mut backoff = BACKOFF;
        for attempt in 0.. {
            let manage_reply =
                self.send_once(&group_state, attempt, operation, &body, deadline).await;
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            match manage_reply {
                // Not done, so retry. Another node may be the leader or know it.
                ManageReply::NotLeader(_) | ManageReply::Stopped if left > backoff.delay() => {}
                // A deposed leader also replies this way, so ask each voter for the leader once.
                ManageReply::NoQuorum
                    if left > backoff.delay() && attempt < 2 * group_state.voters.len() => {}
                manage_reply => return Ok(manage_reply),
            }
            group_state.pause(backoff.advance()).await;
        }
        unreachable!("the retry loop exits only by returning")
    }

    async fn send_once(
        &self,
        group_state: &GroupState,
        attempt: usize,
        operation: &ManageRequest,
        body: &[u8],
        deadline: tokio::time::Instant,
    ) -> ManageReply {
        let target = group_state.target(attempt, deadline).await;
        let Some(target) = target else { return ManageReply::NotLeader(None) };
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let manage_reply = match group_state.engine() {
            Some(engine) if target == self.0.me => {
                execute(group_state, &engine, operation, left).await
            }
            _ => match group_state.call(MANAGE, &target, deadline, body).await {
                Ok(reply) => postcard::from_bytes(&reply).unwrap_or(ManageReply::Unknown),
                Err(error) if error.outcome() == Outcome::NotDone => ManageReply::NotLeader(None),
                Err(_) => ManageReply::Unknown,
            },
        };
        match &manage_reply {
            ManageReply::NotLeader(leader) => group_state.set_leader_hint(leader.clone()),
            ManageReply::NoQuorum => group_state.set_leader_hint(None),
            ManageReply::Done
            | ManageReply::Chosen(_)
            | ManageReply::Refused(_)
            | ManageReply::Stopped
            | ManageReply::Unknown => {}
        }
        manage_reply
    }
}
