//! The locks, leases and keys that nodes keep among the application's data.
//!
//! They cannot be changed over HTTP like other data: releasing a singleton's lock would stop it, or let it run
//! twice. Their grant rules protect the built-in supervisors.

use axum::http::StatusCode;
use purlin::coordination::{client::Coordinator, machine::Kind};
use purlin_api::raft::PLACEMENT_KEY_PREFIXES;
use purlin_route::{Problem, problem::refused};

use crate::problems::read_problem;

/// The locks of leased names, programs, singletons and split policies.
const LOCKS: [&str; 4] = ["lease/name/", "lease/program/", "lease/singleton/", "lease/split/"];
/// The common prefix of [`LOCKS`].
const LEASE_LOCKS: &str = "lease/";
const LOCKS_PER_READ: usize = 1_000;

/// Refuses a change of a reserved lock.
pub(crate) fn check_lock(name: &str) -> Result<(), Problem> {
    check("locks", &LOCKS, name)
}

/// Refuses a change of a reserved key.
pub(crate) fn check_key(key: &str) -> Result<(), Problem> {
    check("keys", &PLACEMENT_KEY_PREFIXES, key)
}

/// Refuses a change of a lease that holds a reserved lock.
pub(crate) async fn check_lease(coordinator: &Coordinator, lease: u64) -> Result<(), Problem> {
    let mut after = LEASE_LOCKS.to_owned();
    loop {
        let page = coordinator.all_claimants(Kind::Lock, Some(&after), LOCKS_PER_READ).await;
        let (locks, has_more) = page.map_err(|error| read_problem(&error))?;
        for lock in locks.iter().filter(|it| it.holders.iter().any(|it| it.claim.lease == lease)) {
            check_lock(&lock.name)?;
        }
        match locks.last() {
            Some(last) if has_more && last.name.starts_with(LEASE_LOCKS) => {
                after.clone_from(&last.name);
            }
            _ => return Ok(()),
        }
    }
}

fn check(what: &str, prefixes: &[&str], name: &str) -> Result<(), Problem> {
    let Some(prefix) = prefixes.iter().find(|prefix| name.starts_with(**prefix)) else {
        return Ok(());
    };
    let detail = format!("only nodes change the {what} under {prefix} and their leases");
    Err(refused(StatusCode::FORBIDDEN, "reserved", &detail))
}
