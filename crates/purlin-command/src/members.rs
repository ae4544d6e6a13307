//! The members of the cluster, and clients that reach them.

use purlin_api::cluster::{ListMembers, MemberReport, MembersReport};

use crate::{client::Client, exit::Failure};

/// The members, as one node sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    pub epoch: u64,
    pub members: Vec<Member>,
}

/// One incarnation of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member(MemberReport);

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
    pub async fn of(client: &Client) -> Result<Self, Failure> {
        Ok(client.call(ListMembers::new(), ()).await?.into())
    }

    /// Returns the alive or suspect incarnation of `name`, or else its latest incarnation.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Member> {
        let incarnations = || self.members.iter().filter(|member| member.name == name);
        incarnations()
            .find(|member| member.is_reachable())
            .or_else(|| incarnations().max_by_key(|member| member.incarnation))
    }

    /// Builds the failure for a name that is not in the list.
    #[must_use]
    pub fn no_such_member(&self, name: &str) -> Failure {
        let known: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        Failure::NotDone(format!("no member is called {name}; members are {}", known.join(", ")))
    }

    /// Explains the risk if the node of `client` does not reach `name`, although a URL that the user gave does.
    /// The members cannot tell such a node from a dead one.
    #[doc(hidden)]
    pub async fn cut_off_risk(client: &Client, name: &str) -> Option<String> {
        let members = Self::of(client).await.ok()?;
        // A node with a new disk does not list a member that it has never reached.
        if members.find(name).is_some_and(|it| matches!(it.state.as_str(), "alive" | "left")) {
            return None;
        }
        client.given_node(|found| found == name).await?;
        Some(Self::cut_off_text(name))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn cut_off_text(name: &str) -> String {
        format!(
            "{name} runs, but is cut off from other members, and may have the only copy of its writes to replicated \
             data: repair the network, or restart it with its disk"
        )
    }

    /// Returns [`Member::client`] of the member `name`.
    pub async fn client(&self, name: &str, cluster: &Client) -> Option<Client> {
        self.find(name)?.client(cluster).await
    }

    #[must_use]
    pub fn count(&self, state: &str) -> usize {
        self.members.iter().filter(|member| member.state == state).count()
    }
}

impl Member {
    /// Whether the member is alive or suspect.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        matches!(self.state.as_str(), "alive" | "suspect")
    }

    /// Returns a client that reaches the member through `cluster`, if the member is reachable and
    /// serves HTTP.
    pub async fn client(&self, cluster: &Client) -> Option<Client> {
        self.http_addr.as_ref().filter(|_| self.is_reachable())?;
        Some(cluster.at_member(&self.name).await)
    }

    /// Returns the state to display. An alive member that is draining is shown as `draining`.
    #[must_use]
    pub fn display_state(&self) -> &str {
        if self.draining && self.state == "alive" { "draining" } else { &self.state }
    }
}

#[must_use]
pub fn summary(members: &Members) -> String {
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
