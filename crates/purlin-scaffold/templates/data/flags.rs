//! Feature flags. Each node evaluates them from its own replica.

use purlin::{
    Node,
    replica::{
        flag::{EvaluationContext, Flag, Rollout},
        flags::{Flags, Reason},
    },
};

use crate::{DataSet, Error, Result};

pub struct Store(Flags);

impl DataSet for Store {
    const NAME: &str = "__NAME__";
    const EXAMPLE: &str = "on";

    async fn open(node: &Node) -> Result<Self> {
        Ok(Self(node.flags().clone()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        let otherwise = match value.trim() {
            "on" => Rollout::On,
            "off" => Rollout::Off,
            _ => return Err(Error::invalid("the value must be on or off")),
        };
        let reason = Reason { who: "the service".to_owned(), why: "a request".to_owned() };
        self.0
            .define(&name, Flag { otherwise, ..Flag::default() }, &reason)
            .map_err(Error::not_done)?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let name = format!("{}/{key}", Self::NAME);
        // Set the `actor` of the context for a rollout to a share of the users.
        let is_on = self.0.evaluate(&name, &EvaluationContext::default()).on;
        Ok(Some(if is_on { "on" } else { "off" }.to_owned()))
    }
}
