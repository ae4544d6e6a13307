//! `purlin members`: the members of the cluster.

use std::time::Duration;

use purlin::config::HTTP_URL_LABEL;
use purlin_api::cluster::{ListMembers, MemberReport, MembersReport};

use crate::{
    args::MembersArgs,
    client::Client,
    exit::{CommandResult, Failure},
    output::{Output, Tone, human_micros, table},
};

/// The poll interval of `--watch`. It is short enough to show a member that is briefly suspect.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// How many consecutive polls may find no reachable node before `--watch` gives up.
const WATCH_FAILURES_MAX: u32 = 60;

/// The members, as one node sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) epoch: u64,
    pub(crate) members: Vec<Member>,
}

/// One incarnation of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member(MemberReport);

impl std::ops::Deref for Member {
    type Target = MemberReport;

    fn deref(&self) -> &MemberReport {
        &self.0
    }
}

impl From<MembersReport> for Members {
    fn from(report: MembersReport) -> Self {
        Self { epoch: report.epoch, members: report.members.into_iter().map(Member).collect() }
    }
}

impl Members {
    pub(crate) async fn of(client: &Client) -> Result<Self, Failure> {
        Ok(client.call(ListMembers::new(), ()).await?.into())
    }

    /// Returns the alive or suspect incarnation of `name`, or else its latest incarnation.
    pub(crate) fn find(&self, name: &str) -> Option<&Member> {
        let incarnations = || self.members.iter().filter(|member| member.name == name);
        incarnations()
            .find(|member| member.is_reachable())
            .or_else(|| incarnations().max_by_key(|member| member.incarnation))
    }

    /// Builds the failure for a name that is not in the list.
    pub(crate) fn no_such_member(&self, name: &str) -> Failure {
        let known: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        Failure::NotDone(format!("no member is called {name}; members are {}", known.join(", ")))
    }

    /// Returns [`Member::client`] of the member `name`.
    pub(crate) async fn client(&self, name: &str, cluster: &Client) -> Option<Client> {
        self.find(name)?.client(cluster).await
    }

    pub(crate) fn count(&self, state: &str) -> usize {
        self.members.iter().filter(|member| member.state == state).count()
    }
}

impl Member {
    /// Whether the member is alive or suspect.
    pub(crate) fn is_reachable(&self) -> bool {
        matches!(self.state.as_str(), "alive" | "suspect")
    }

    /// Returns a client that reaches the member through `cluster`, if the member is reachable and
    /// serves HTTP.
    pub(crate) async fn client(&self, cluster: &Client) -> Option<Client> {
        self.http_addr.as_ref().filter(|_| self.is_reachable())?;
        Some(cluster.at_member(&self.name).await)
    }

    /// Returns the state to display. An alive member that is draining is shown as `draining`.
    pub(crate) fn display_state(&self) -> &str {
        if self.draining && self.state == "alive" { "draining" } else { &self.state }
    }
}

pub(crate) async fn members(
    client: &Client,
    args: &MembersArgs,
    output: &mut Output,
) -> CommandResult {
    if args.watch {
        return watch(client, output).await;
    }
    if output.is_json() {
        let (_, members) = client.document(ListMembers::new()).await?;
        return output.json(&members);
    }
    let members = Members::of(client).await?;
    print(&members, output)
}

async fn watch(client: &Client, output: &mut Output) -> CommandResult {
    let mut shown = None;
    let mut misses = 0;
    loop {
        match client.document(ListMembers::new()).await {
            Ok((report, value)) => {
                misses = 0;
                let members = Members::from(report);
                // The round-trip time changes with every poll. Redraw for that alone only on a
                // terminal, where the new table replaces the old one.
                if output.is_terminal() || shown.as_ref() != Some(&change_key(&members)) {
                    if output.is_json() {
                        output.json(&value)?;
                    } else {
                        output.clear_screen()?;
                        print(&members, output)?;
                        if !output.is_terminal() {
                            output.line("")?;
                        }
                    }
                    output.flush()?;
                    shown = Some(change_key(&members));
                }
            }
            Err(failure @ Failure::Unreachable(_)) => {
                misses += 1;
                if shown.is_none() || misses > WATCH_FAILURES_MAX {
                    return Err(failure);
                }
                if misses == 1 {
                    output.note(failure.text().unwrap_or_default());
                }
            }
            Err(other) => return Err(other),
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn change_key(members: &Members) -> Vec<(String, u64, String, Vec<String>)> {
    members
        .members
        .iter()
        .map(|member| {
            (
                member.name.clone(),
                member.incarnation,
                member.display_state().to_owned(),
                member.suspected_by.clone(),
            )
        })
        .collect()
}

fn print(members: &Members, output: &mut Output) -> CommandResult {
    let dash = || "-".to_owned();
    let rows: Vec<_> = members
        .members
        .iter()
        .map(|member| {
            let suspected_by = if member.suspected_by.is_empty() {
                String::new()
            } else {
                format!("suspected by {}", member.suspected_by.join(", "))
            };
            vec![
                (Tone::Strong, member.name.clone()),
                (Tone::of_state(member.display_state()), member.display_state().to_owned()),
                (Tone::Quiet, member.incarnation.to_string()),
                (Tone::Quiet, member.cluster_addr.clone()),
                (
                    Tone::Quiet,
                    member
                        .labels
                        .get(HTTP_URL_LABEL)
                        .or(member.http_addr.as_ref())
                        .map_or_else(dash, Clone::clone),
                ),
                (Tone::Quiet, member.zone.clone().unwrap_or_else(dash)),
                (Tone::Quiet, member.rtt_us.map_or_else(dash, human_micros)),
                (Tone::Quiet, member.version.clone().unwrap_or_else(dash)),
                (Tone::Warning, suspected_by),
            ]
        })
        .collect();
    let head = ["NAME", "STATE", "INCARNATION", "CLUSTER", "HTTP", "ZONE", "RTT", "RELEASE", ""];
    table(&head, &rows, output)?;
    output.line(&summary(members))
}

pub(crate) fn summary(members: &Members) -> String {
    let counts: Vec<_> = ["alive", "suspect", "down", "left"]
        .into_iter()
        .map(|state| (state, members.count(state)))
        .filter(|&(state, count)| count > 0 || state == "alive")
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    format!("{}, epoch {}", counts.join(", "), members.epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a report, after adding the required fields that these tests do not read.
    fn members(text: &str) -> Members {
        let rest = r#""cluster_addr":"","roles":[],"labels":{},"draining":false,"suspected_by":[]"#;
        let text = text.replace(r#""name":"#, &format!(r#""id":"x",{rest},"name":"#));
        serde_json::from_str::<MembersReport>(&text).unwrap().into()
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let members = members(
            r#"{"epoch":7,"new":1,"members":[{"name":"n1","incarnation":3,"state":"alive","later":[]}]}"#,
        );
        assert_eq!(summary(&members), "1 alive, epoch 7");
    }

    #[test]
    fn a_name_resolves_to_its_current_incarnation() {
        let members = members(
            r#"{"epoch":1,"members":[{"name":"n2","incarnation":1,"state":"down"},{"name":"n2","incarnation":2,"state":"alive"},
                {"name":"n3","incarnation":5,"state":"left"},{"name":"n3","incarnation":4,"state":"down"}]}"#,
        );
        assert_eq!(members.find("n2").unwrap().incarnation, 2);
        assert_eq!(members.find("n3").unwrap().incarnation, 5);
        assert!(members.find("n9").is_none());
    }
}
