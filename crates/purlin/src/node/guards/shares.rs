//! Divides a cluster-wide rate among members with max-min fairness. No I/O.

/// The part of an equal share that an idle member keeps for its next calls.
const IDLE_RESERVE: f64 = 0.05;
/// A member asks for this multiple of its last demand, so that small variations are not refused.
const HEADROOM: f64 = 1.2;

/// One member's use of a rate. Both fields are fractions of the whole rate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) share: f64,
    pub(super) demand: f64,
}

impl Usage {
    /// Clamps both values to `0..=1`. NaN becomes 0.
    pub(super) fn new(share: f64, demand: f64) -> Self {
        let fraction = |value: f64| if value > 0.0 { value.min(1.0) } else { 0.0 };
        Self { share: fraction(share), demand: fraction(demand) }
    }
}

/// Returns this node's next share. An equal share is reserved for each unreachable member, so the
/// sides of a partition together stay within the rate.
pub(super) fn next_share(own: Usage, others: &[Usage], unreachable: usize) -> f64 {
    let reachable = others.len() + 1;
    let equal = 1.0 / (reachable + unreachable) as f64;
    let available = equal * reachable as f64;
    let wanted = |usage: &Usage| (usage.demand * HEADROOM).max(equal * IDLE_RESERVE);
    let fair =
        fair_share(wanted(&own), others.iter().chain([&own]).map(wanted).collect(), available);
    // A share grows only after other members have reduced theirs.
    let free = available - others.iter().map(|usage| usage.share).sum::<f64>();
    fair.min(own.share.max(free))
}

/// Satisfies the smallest requests first and divides the rest equally. `all` includes `own`.
fn fair_share(own: f64, mut all: Vec<f64>, mut available: f64) -> f64 {
    all.sort_unstable_by(f64::total_cmp);
    for (satisfied, wanted) in all.iter().enumerate() {
        let level = available / (all.len() - satisfied) as f64;
        if *wanted > level {
            return own.min(level);
        }
        available -= wanted;
    }
    own + available / all.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_grows_only_into_the_unused_part_of_the_rate() {
        assert_eq!(next_share(Usage::new(0.1, 1.0), &[Usage::new(0.75, 0.0)], 0), 0.25);
    }

    #[test]
    fn invalid_numbers_from_a_member_leave_a_valid_share() {
        for value in [f64::NAN, f64::INFINITY, -1.0] {
            let share = next_share(Usage::new(0.5, 1.0), &[Usage::new(value, value)], 0);
            assert!((0.5..=1.0).contains(&share), "{value}: {share}");
        }
    }
}
