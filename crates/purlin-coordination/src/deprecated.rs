//! Former names of renamed items.
#![allow(missing_docs, reason = "each note names the replacement")]

use purlin_services::error::{ReadError, RequestError};

use crate::{
    Coordinator,
    machine::{Command, Query, QueryResult, Reply},
};

pub(crate) mod client {
    #[doc(hidden)]
    pub use crate::client::RequestError as AskError;
    #[deprecated(note = "renamed to `GetResult`")]
    pub type Got = crate::client::GetResult;
    #[deprecated(note = "renamed to `DEFAULT_TIMEOUT`")]
    pub const WITHIN: std::time::Duration = crate::client::DEFAULT_TIMEOUT;
}

pub(crate) mod machine {
    #[doc(hidden)]
    pub use crate::machine::ClaimLease as By;
    #[doc(hidden)]
    pub use crate::machine::QueryResult as Answer;
    #[deprecated(note = "renamed to `ResourceState`")]
    pub type Held = crate::machine::ResourceState;
    #[deprecated(note = "renamed to `ElectionState`")]
    pub type Office = crate::machine::ElectionState;
    #[doc(hidden)]
    pub use crate::machine::Query as Question;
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
