//! Repeats the requests of a long command during an outage.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use purlin_client::{Advice, Error, Outcome, Request, Response};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::{client::Client, exit::Failure};

/// How long a long command continues while no node serves it. It covers a restart or an election.
pub const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Client {
    /// Sends a request that is safe to repeat, and repeats it during an outage. Use it only after a
    /// node has answered, so that a wrong address fails at once.
    #[doc(hidden)]
    pub fn retry(&self, request: Request) -> LocalBoxFuture<'_, Result<Response, Failure>> {
        self.retry_observed(request, &|_| ())
    }

    /// As [`Client::retry`], and passes the error of each failed attempt to `observe`.
    #[doc(hidden)]
    pub fn retry_observed<'a>(
        &'a self,
        request: Request,
        observe: &'a dyn Fn(&Error),
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            let (mut failed_at, mut is_unknown) = (None, false);
            loop {
                let error = match self.api()?.send(request.clone()).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                observe(&error);
                let may_pass = error.advice() != Advice::GiveUp;
                is_unknown |= error.outcome() == Outcome::Unknown;
                if !may_pass || failed_at.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
                    return Err(match self.failure(error) {
                        failure if is_unknown && may_pass => {
                            Failure::Unknown(failure.text().unwrap_or_default().to_owned())
                        }
                        failure => failure,
                    });
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        })
    }

    /// As [`Client::retry`], and decodes the response.
    #[doc(hidden)]
    pub async fn retry_json<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        self.retry(request).await?.json().map_err(|error| self.failure(error))
    }
}
