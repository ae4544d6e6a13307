//! The commands that a node sends to the members that run a pipeline.
//!
//! Requests and replies are JSON, so that releases can add fields. A member that does not run the pipeline
//! replies `null`.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use purlin_cluster::{MemberCallError, MembersRpc, State};
use purlin_core::{NodeName, Outcome};
use purlin_net::rpc::{CallError, Method, ServeError};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{PipelineError, Unanswered, error::Result, letters::REPLAY_WITHIN, pipelines::Node};

/// Earlier releases give every new method under `purlin.` the grant of operations.
pub(crate) const METHOD: &str = "purlin-pipelines.control";
const CONTROL: Method<String, String> = Method::internal(METHOD);
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The time that a replay has for reading and deleting its letters.
const REPLAY_MARGIN: Duration = Duration::from_secs(8);

/// Each variant names its reply.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    /// The names of all pipelines that run.
    Names,
    /// The `Status`.
    Status,
    /// The number of leased parts that the node holds, unless it should get no further one.
    Held,
    /// The entries of the trace.
    Trace(Vec<u8>),
    /// The result of each letter.
    Replay(Vec<u64>),
    /// For this and the following, the number of halted messages that were affected.
    Skip(Option<String>, Option<u64>),
    /// Applies the stored limits.
    Reload,
    /// Applies the stored limits, and starts the halted messages again.
    Resume,
    /// Starts the session of this partition again.
    Restart(String),
}

/// The replies of the members that run a pipeline, in the order of their names.
pub(crate) struct Asked<T> {
    pub(crate) answers: Vec<(NodeName, T)>,
    pub(crate) unanswered: Vec<Unanswered>,
}

/// Gives a read of the store the time that a member has for its answer.
pub(crate) async fn within<T>(read: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(ANSWER_WITHIN, read).await.unwrap_or_else(|_| {
        Err(PipelineError::Unavailable(format!(
            "the store did not answer within {ANSWER_WITHIN:?}"
        )))
    })
}

impl Node {
    pub(crate) fn serve(self: &Arc<Self>) -> Result<(), ServeError> {
        let (Some(members), node) = (&self.members, Arc::downgrade(self)) else { return Ok(()) };
        members.serve(CONTROL, move |_, request: String| {
            let node = node.upgrade();
            async move {
                let reply = match (node, serde_json::from_str::<(String, Command)>(&request)) {
                    (Some(node), Ok((name, command))) => {
                        Box::pin(node.perform(&name, command)).await
                    }
                    (None, _) => None,
                    (_, Err(why)) => Some(Err(PipelineError::Unusable(format!(
                        "the member's release does not know this command: {why}"
                    )))),
                };
                Ok(json!(reply).to_string())
            }
        })
    }

    /// Sends `command` to all members that have not left, including this node.
    pub(crate) async fn ask_all<T: DeserializeOwned>(
        &self,
        name: &str,
        command: Command,
    ) -> Asked<T> {
        let mut nodes = vec![self.id.name.clone()];
        if let Some(members) = &self.members {
            let view = members.cluster().view();
            let present = view.members.iter().filter(|member| member.state != State::Left);
            let names = present.map(|member| member.name());
            nodes.extend(names.filter(|name| **name != self.id.name).cloned());
        }
        self.ask_each(nodes, name, command).await
    }

    /// Sends `command` to `nodes`, with a bound on the calls in flight and one deadline.
    pub(crate) async fn ask_each<T: DeserializeOwned>(
        &self,
        nodes: Vec<NodeName>,
        name: &str,
        command: Command,
    ) -> Asked<T> {
        let command = &command;
        let call = move |node: NodeName, limit| async move {
            Ok(Box::pin(self.ask_within::<T>(&node, name, command.clone(), limit)).await)
        };
        let mut replies = Vec::new();
        if let Some(members) = &self.members {
            let at_once = MembersRpc::CALLS_IN_FLIGHT_MAX;
            replies = members.fan_out(nodes, at_once, ANSWER_WITHIN, call).collect().await;
        } else {
            for node in nodes {
                replies.push((node.clone(), call(node, ANSWER_WITHIN).await));
            }
        }
        replies.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut asked = Asked { answers: Vec::new(), unanswered: Vec::new() };
        for (node, reply) in replies {
            match reply.unwrap_or_else(|why| Err(PipelineError::Unavailable(why.to_string()))) {
                Ok(answer) => asked.answers.extend(answer.map(|answer| (node, answer))),
                Err(why) => {
                    let (node, error) = (node.to_string(), why.to_string());
                    asked.unanswered.push(Unanswered { node, error });
                }
            }
        }
        asked
    }

    /// Returns `None` if `node` does not run the pipeline.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: &NodeName,
        name: &str,
        command: Command,
    ) -> Result<Option<T>> {
        let is_replay = matches!(command, Command::Replay(_));
        let limit = if is_replay { REPLAY_WITHIN + REPLAY_MARGIN } else { ANSWER_WITHIN };
        self.ask_within(node, name, command, limit).await
    }

    async fn ask_within<T: DeserializeOwned>(
        &self,
        node: &NodeName,
        name: &str,
        command: Command,
        limit: Duration,
    ) -> Result<Option<T>> {
        let undecodable = |why| PipelineError::unknown(format!("cannot decode the reply: {why}"));
        let reply = match self.members.as_ref().filter(|_| *node != self.id.name) {
            None => {
                timeout(limit, Box::pin(self.perform(name, command))).await.unwrap_or_else(|_| {
                    Some(Err(PipelineError::unknown(format!("no answer within {limit:?}"))))
                })
            }
            Some(members) => {
                match members.call(node, CONTROL, &json!((name, command)).to_string(), limit).await
                {
                    Ok(reply) => serde_json::from_str(&reply).map_err(undecodable)?,
                    // A node refuses calls only after its pipelines have drained.
                    Err(MemberCallError::Call(CallError::NoMethod(_) | CallError::Draining(_))) => {
                        None
                    }
                    Err(why) if why.outcome() == Outcome::Unknown => {
                        return Err(PipelineError::Unknown(why.to_string()));
                    }
                    Err(why) => return Err(PipelineError::Unavailable(why.to_string())),
                }
            }
        };
        reply.transpose()?.map(serde_json::from_value).transpose().map_err(undecodable)
    }

    async fn perform(&self, name: &str, command: Command) -> Option<Result<Value>> {
        let run = || self.run(name);
        Some(Ok(match command {
            Command::Names => {
                json!(Vec::from_iter(self.all_runs().iter().map(|it| &it.store.name)))
            }
            Command::Status => json!(run()?.status().await),
            Command::Held => json!(run()?.held().await),
            Command::Trace(key) => json!(run()?.runner.trace(key).await?),
            Command::Replay(ids) => return Some(run()?.replay(&ids).await.map(|it| json!(it))),
            Command::Skip(partition, position) => {
                json!(run()?.runner.skip(partition, position).await?)
            }
            Command::Reload => return Some(run()?.reload().await.map(|()| json!(0))),
            Command::Resume => match run()?.reload().await {
                Ok(()) => json!(run()?.runner.retry_halted().await?),
                Err(error) => return Some(Err(error)),
            },
            Command::Restart(partition) => {
                run()?.runner.restart(partition).await.map(|()| json!(0))?
            }
        }))
    }
}
