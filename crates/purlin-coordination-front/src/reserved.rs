//! The locks, leases and keys that nodes keep among the application's data.
//!
//! They cannot be changed over HTTP like other data: releasing a singleton's lock would stop it, or let it run
//! twice. Their grant rules protect the built-in supervisors.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use purlin_coordination::{client::Coordinator, machine::Kind};
use purlin_handler::{Problem, problem::refused};
use purlin_host::{Host, Reserved};

use crate::problems::read_problem;

/// The locks that the capabilities of release 0.1.2 reserve. A node protects them also if it lacks those
/// capabilities, because other members may have them.
const RELEASED_LOCKS: [&str; 4] =
    ["lease/name/", "lease/program/", "lease/singleton/", "lease/split/"];
const LOCKS_PER_READ: usize = 1_000;

/// Refuses a change of a reserved lock.
pub(crate) fn check_lock(host: &Host, name: &str) -> Result<(), Problem> {
    refuse("locks", lock_prefixes(host).find(|prefix| name.starts_with(prefix)))
}

/// Refuses a change of a reserved key.
pub(crate) fn check_key(host: &Host, key: &str) -> Result<(), Problem> {
    refuse("keys", host.reserved().find_map(|it| it.placement_key(key)))
}

/// Refuses a change of a lease that holds a reserved lock.
pub(crate) async fn check_lease(
    host: &Host,
    coordinator: &Coordinator,
    lease: u64,
) -> Result<(), Problem> {
    // The locks are sorted by name, so one pass over the first segment of a prefix covers several prefixes.
    let segment = |prefix: &'static str| prefix.split_inclusive('/').next().unwrap_or(prefix);
    for segment in BTreeSet::from_iter(lock_prefixes(host).map(segment)) {
        // A page begins after its cursor, and a lock may have the name of the segment itself.
        let mut after = segment.to_owned();
        after.pop();
        loop {
            let page = coordinator.all_claimants(Kind::Lock, Some(&after), LOCKS_PER_READ).await;
            let (locks, has_more) = page.map_err(|error| read_problem(&error))?;
            for lock in
                locks.iter().filter(|it| it.holders.iter().any(|it| it.claim.lease == lease))
            {
                check_lock(host, &lock.name)?;
            }
            match locks.last().map(|it| it.name.as_str()) {
                Some(last) if has_more && (last < segment || last.starts_with(segment)) => {
                    last.clone_into(&mut after)
                }
                _ => break,
            }
        }
    }
    Ok(())
}

fn lock_prefixes(host: &Host) -> impl Iterator<Item = &'static str> {
    let declared = host.reserved().filter_map(|it| match *it {
        Reserved::Locks(prefix) => Some(prefix),
        _ => None,
    });
    declared.chain(RELEASED_LOCKS)
}

fn refuse(what: &str, prefix: Option<&str>) -> Result<(), Problem> {
    let Some(prefix) = prefix else { return Ok(()) };
    let detail = format!("only nodes change the {what} under {prefix} and their leases");
    Err(refused(StatusCode::FORBIDDEN, "reserved", &detail))
}
