//! Takes the cut of a backup, with the participants of this node's capabilities.

use axum::http::StatusCode;
use purlin::{
    Node,
    host::cut::{Cut, NoCut, Participant},
};
use purlin_core::{Advice, Outcome};
use purlin_route::Problem;

/// Returns `None` while a member runs a release without cuts.
pub(super) async fn take(node: &Node) -> Result<Option<Cut>, Problem> {
    match Cut::take(&|attempt| Box::pin(participants(node, attempt))).await {
        Ok(cut) => Ok(Some(cut)),
        Err(NoCut::OldRelease(member)) => {
            tracing::warn!(
                member,
                "the backup is not of one moment, because a member runs an earlier release"
            );
            Ok(None)
        }
        Err(NoCut::Unavailable(why)) => Err(failed(&why)),
    }
}

pub(super) fn failed(why: &str) -> Problem {
    let detail = format!("cannot read the cluster at one moment: {why}");
    Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "no_cut",
        "The cluster cannot be backed up now",
        detail,
    )
    .with_outcome(Outcome::NotDone, &Advice::Retry)
}

async fn participants(
    node: &Node,
    #[cfg_attr(not(feature = "coordination"), expect(unused, reason = "only Raft groups differ"))]
    attempt: u32,
) -> Result<Vec<Box<dyn Participant>>, NoCut> {
    let mut all = Vec::new();
    #[cfg(feature = "coordination")]
    if let Some(service) = node.host().started::<purlin::coordination::CoordinationCapability>()
        && let Some(catalogue) = service.catalogue()
    {
        all.push(catalogue.pin(attempt).await?);
    }
    for (_, part) in node.host().backup_parts() {
        all.extend(part.pin().await?);
    }
    #[cfg(feature = "work")]
    if let Some(jobs) = node.host().started::<purlin::work::WorkCapability>() {
        all.extend(jobs.pin().await);
    }
    Ok(all)
}
