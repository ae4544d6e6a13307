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
use purlin_core::{Deadline, NodeName, Outcome};
use purlin_net::rpc::Method;
use serde::{Deserialize, Serialize};

use super::{GroupError, Inner, ManageError, Raft, check_voters, leaving, placing};
use crate::{
    engine::{ChangeError, Engine, ProposeError},
    error::CommandError,
    group::{PAUSE, Role, Shell},
    placement::Members,
    preference::turn,
};

/// The RPC method for management requests.
pub(super) const MANAGE: Method<(), ()> = Method::new("raft.manage");

/// How long a draining node waits for a leadership transfer. On timeout the others hold an
/// election.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

/// A management request to a leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Order {
    Members {
        voters: BTreeSet<NodeName>,
        learners: BTreeSet<NodeName>,
    },
    Transfer {
        to: NodeName,
    },
    /// Readmit the member `name` with a new log.
    Return {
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

/// The result of a management request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Managed {
    Done,
    NotLeader(Option<NodeName>),
    NoQuorum,
    Refused(String),
    Stopped,
    Unknown,
    Chosen(Members),
}

impl From<ProposeError> for Managed {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::Refused(refused) => Self::Refused(refused.to_string()),
            ProposeError::Full { .. } => Self::Refused("too much waits".to_owned()),
            ProposeError::NoSpace => Self::Refused("the disk of the leader is full".to_owned()),
            ProposeError::Stopped => Self::Stopped,
            ProposeError::Lost => Self::Unknown,
        }
    }
}

impl From<Result<(), ChangeError>> for Managed {
    fn from(changed: Result<(), ChangeError>) -> Self {
        match changed {
            Ok(()) => Self::Done,
            Err(ChangeError::Refused(why)) => Self::Refused(why),
            Err(ChangeError::Propose(error)) => error.into(),
        }
    }
}

/// Converts a management reply to a `Result`. For [`Order::Choose`] it holds the chosen members.
pub(super) fn managed_as(name: &str, managed: Managed) -> Result<Option<Members>, ManageError> {
    let group = name.to_owned();
    match managed {
        Managed::Done => Ok(None),
        Managed::Chosen(members) => Ok(Some(members)),
        Managed::NotLeader(leader) => Err(ManageError::NotLeader { group, leader }),
        Managed::NoQuorum => Err(ManageError::NoQuorum(group)),
        Managed::Refused(why) => Err(ManageError::Refused(why)),
        Managed::Stopped => Err(ManageError::Stopped(group)),
        Managed::Unknown => Err(ManageError::Unknown(group)),
    }
}

/// Converts the error of a management request that was submitted as a command.
pub(super) fn not_managed(name: &str, error: CommandError) -> ManageError {
    match error {
        CommandError::NoLeader { group } => ManageError::NotLeader { group, leader: None },
        CommandError::NoQuorum { group } => ManageError::NoQuorum(group),
        CommandError::Stopped { group, .. } => ManageError::Stopped(group),
        error if error.outcome() == Outcome::Unknown => ManageError::Unknown(name.to_owned()),
        error => ManageError::Refused(error.to_string()),
    }
}

/// Runs a management request, if this node is the leader.
pub(super) async fn obey(
    shell: &Shell,
    engine: &Engine,
    order: &Order,
    within: Duration,
) -> Managed {
    let done = async {
        match order {
            Order::Members { voters, learners } => engine.change(voters, learners).await.into(),
            Order::Return { name, log } => engine.readmit(name, *log).await.into(),
            Order::Transfer { to } => hand_on(engine, to).await,
            Order::Leave { name } => leaving::let_go(engine, name).await,
            Order::Choose { voters } => placing::choose(shell, engine, *voters).await,
        }
    };
    tokio::time::timeout(within, done).await.unwrap_or(Managed::Unknown)
}

async fn hand_on(engine: &Engine, to: &NodeName) -> Managed {
    let standing = engine.standing();
    if !standing.voters.contains(to) {
        return Managed::Refused(format!("{to} does not vote in this group"));
    }
    if standing.leader.as_ref() == Some(to) {
        return Managed::Done;
    }
    let mut leads = engine.leaderships();
    if let Err(error) = engine.transfer(to).await {
        return error.into();
    }
    loop {
        match leads.now().leader {
            Some(leader) if leader == *to => return Managed::Done,
            // Another member won the election, so it must make the transfer.
            Some(leader) if leader != *engine.me() => return Managed::NotLeader(Some(leader)),
            Some(_) | None => {}
        }
        if !leads.changed().await {
            // The transfer had already started when the group stopped.
            return Managed::Unknown;
        }
    }
}

/// Transfers leadership of all groups when the node is drained.
pub(super) struct HandOver(pub(super) Weak<Inner>);

impl DrainHook for HandOver {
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
                let heir = status
                    .followers
                    .iter()
                    .filter(|follower| status.voters.contains(&follower.node))
                    .filter(|follower| {
                        view.get(&follower.node).is_some_and(purlin_cluster::Member::is_placeable)
                    })
                    .min_by_key(|follower| (follower.lag, turn(status.id, &follower.node)));
                let Some(heir) = heir else { continue };
                let within = left.min(HAND_OVER_WITHIN);
                if let Err(error) = raft.transfer(&status.name, &heir.node, within).await {
                    // The others elect a leader after this node stops, which is slower but safe.
                    tracing::info!(group = status.name, %error, "leadership was not handed on");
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
        let shell = self.shell(name)?;
        let deadline = tokio::time::Instant::now() + within;
        shell.resume(deadline).await.map_err(|error| not_managed(name, error))
    }

    /// Sets the members of group `name` to exactly `voters` and `learners`, which may involve
    /// several changes. New voters catch up before they vote. Any node with a handle to the group
    /// can call this. It finds the leader and forwards the request once.
    ///
    /// # Errors
    /// [`ManageError`]. [`ManageError::outcome`] says whether the change may have been made.
    /// Calling again with the same members completes a partial change.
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
        let refused = |error: GroupError| ManageError::Refused(error.to_string());
        check_voters(name, &voters.union(learners).cloned().collect()).map_err(refused)?;
        if voters.is_empty() {
            return Err(refused(GroupError::NoVoters(name.to_owned())));
        }
        if let Some(both) = voters.intersection(learners).next() {
            return Err(ManageError::Refused(format!("{both} cannot both vote and not vote")));
        }
        let (voters, learners) = (voters.clone(), learners.clone());
        self.manage(name, Order::Members { voters, learners }, within).await
    }

    /// Transfers leadership of group `name` to the voter `to` and waits until it is the leader. Any
    /// node with a handle to the group can call this. It finds the leader and forwards the request
    /// once.
    ///
    /// # Errors
    /// [`ManageError`]. If the outcome is unknown, the old leader may have stepped down, and any
    /// voter may become the leader.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the transfer.
    pub async fn transfer(
        &self,
        name: &str,
        to: &NodeName,
        within: Duration,
    ) -> Result<(), ManageError> {
        self.manage(name, Order::Transfer { to: to.clone() }, within).await
    }

    pub(super) async fn manage(
        &self,
        name: &str,
        order: Order,
        within: Duration,
    ) -> Result<(), ManageError> {
        managed_as(name, self.order(name, &order, within).await?).map(drop)
    }

    /// Sends a management request to the leader of group `name`.
    pub(super) fn order<'a>(
        &'a self,
        name: &'a str,
        order: &'a Order,
        within: Duration,
    ) -> BoxFuture<'a, Result<Managed, ManageError>> {
        // Boxed, so that dependent crates do not compile the engine's code again.
        Box::pin(self.order_inner(name, order, within))
    }

    async fn order_inner(
        &self,
        name: &str,
        order: &Order,
        within: Duration,
    ) -> Result<Managed, ManageError> {
        let deadline = tokio::time::Instant::now() + within;
        let shell = self.shell(name)?;
        let body =
            postcard::to_stdvec(order).map_err(|error| ManageError::Refused(error.to_string()))?;
        let mut pause = PAUSE.0;
        for attempt in 0.. {
            let managed = self.order_once(&shell, attempt, order, &body, deadline).await;
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            match managed {
                // Not done, so retry. Another node may be the leader or know it.
                Managed::NotLeader(_) | Managed::Stopped if left > pause => {}
                // A deposed leader also replies this way, so ask each voter for the leader once.
                Managed::NoQuorum if left > pause && attempt < 2 * shell.voters.len() => {}
                managed => return Ok(managed),
            }
            shell.pause(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
        unreachable!("the loop above has no end but by return")
    }

    async fn order_once(
        &self,
        shell: &Shell,
        attempt: usize,
        order: &Order,
        body: &[u8],
        deadline: tokio::time::Instant,
    ) -> Managed {
        let target = shell.target(attempt, deadline).await;
        let Some(target) = target else { return Managed::NotLeader(None) };
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let managed = match shell.engine() {
            Some(engine) if target == self.0.me => obey(shell, &engine, order, left).await,
            _ => match shell.ask(MANAGE, &target, deadline, body).await {
                Ok(reply) => postcard::from_bytes(&reply).unwrap_or(Managed::Unknown),
                Err(error) if error.outcome() == Outcome::NotDone => Managed::NotLeader(None),
                Err(_) => Managed::Unknown,
            },
        };
        match &managed {
            Managed::NotLeader(leader) => shell.named(leader.clone()),
            Managed::NoQuorum => shell.named(None),
            Managed::Done
            | Managed::Chosen(_)
            | Managed::Refused(_)
            | Managed::Stopped
            | Managed::Unknown => {}
        }
        managed
    }
}
