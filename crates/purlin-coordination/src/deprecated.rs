//! Former names of renamed items.
#![allow(missing_docs, reason = "each note names the replacement")]

use purlin_services::error::{ReadError, RequestError};

use crate::{
    Coordinator,
    machine::{Command, Query, QueryResult, Reply},
};

pub(crate) mod client {
    #[deprecated(note = "renamed to `RequestError`")]
    pub type AskError = crate::client::RequestError;
    #[deprecated(note = "renamed to `GetResult`")]
    pub type Got = crate::client::GetResult;
    #[deprecated(note = "renamed to `DEFAULT_TIMEOUT`")]
    pub const WITHIN: std::time::Duration = crate::client::DEFAULT_TIMEOUT;
}

pub(crate) mod machine {
    #[deprecated(note = "renamed to `QueryResult`")]
    pub type Answer = crate::machine::QueryResult;
    #[deprecated(note = "renamed to `ClaimLease`")]
    pub type By = crate::machine::ClaimLease;
    #[deprecated(note = "renamed to `ResourceState`")]
    pub type Held = crate::machine::ResourceState;
    #[deprecated(note = "renamed to `ElectionState`")]
    pub type Office = crate::machine::ElectionState;
    #[deprecated(note = "renamed to `Query`")]
    pub type Question = crate::machine::Query;
}

#[doc(hidden)]
impl Coordinator {
    #[deprecated(note = "renamed to `execute`")]
    pub async fn ask(&self, command: &Command) -> Result<Reply, RequestError> {
        self.execute(command).await
    }

    #[deprecated(note = "renamed to `query`")]
    pub async fn look(&self, query: &Query) -> Result<QueryResult, ReadError> {
        self.query(query).await
    }
}
