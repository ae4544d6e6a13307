//! Decides from the figures of two revisions which rows became slower.
//!
//! A row is slower if its best round is worse than the worst round of the earlier revision, and its
//! median is worse by more than [`TOLERANCE`]. Rounds of one run share their processes and the state
//! of the machine, so that verdict needs [`RUNS_MIN`] runs and [`ROUNDS_MIN`] rounds of each side.

use serde::Deserialize;

use crate::report::{columns, figure, is_rate};
use crate::stats::Median;

/// The relative change that never counts, even for a row without noise.
const TOLERANCE: f64 = 0.05;
const RUNS_MIN: usize = 2;
/// Noise alone puts five readings above five others in one of 252 cases.
const ROUNDS_MIN: usize = 5;

/// The rows that one run of a bench program wrote as JSON.
pub(super) type Run = Vec<Figure>;

/// Purlin's part of a JSON row.
#[derive(Debug, Deserialize)]
pub(super) struct Figure {
    name: String,
    unit: String,
    ours: f64,
    ours_range: [f64; 2],
    rounds: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    NotSlower,
    /// The median is worse, but the rounds overlap.
    WithinNoise,
    Slower,
    /// Only the current revision has the row.
    Added,
    /// Only the earlier revision has the row.
    Removed,
    /// The revisions give the row different units.
    OtherUnit,
    /// A run of either revision lacks the row.
    NotMeasured,
}

/// The result for one row.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) row: String,
    verdict: Verdict,
    /// The unit, the earlier figure and the current figure.
    figures: Option<(String, Median, Median)>,
}

impl Change {
    pub(super) fn new(row: String, verdict: Verdict) -> Self {
        Self { row, verdict, figures: None }
    }

    /// Compares `row` between the revisions. Each revision must have at least one run. Returns `None`
    /// if the row looks slower, but needs more runs.
    pub(super) fn judge(row: &str, before: &[Run], now: &[Run]) -> Option<Self> {
        let (Some(before), Some(now)) = (figures_of(row, before), figures_of(row, now)) else {
            return Some(Self::new(row.to_owned(), Verdict::NotMeasured));
        };
        let unit = &now[0].unit;
        if before[0].unit != *unit {
            return Some(Self::new(row.to_owned(), Verdict::OtherUnit));
        }
        let (old, new) = (pool(&before), pool(&now));
        let (gap, loss) = match is_rate(unit) {
            true => (old.least - new.most, old.value - new.value),
            false => (new.least - old.most, new.value - old.value),
        };
        let verdict = match (loss > TOLERANCE * old.value.abs(), gap > 0.0) {
            (false, _) => Verdict::NotSlower,
            (true, false) => Verdict::WithinNoise,
            (true, true) if is_enough(&before) && is_enough(&now) => Verdict::Slower,
            (true, true) => return None,
        };
        Some(Self { row: row.to_owned(), verdict, figures: Some((unit.clone(), old, new)) })
    }

    fn cells(&self, revision: &str) -> [String; 8] {
        let mut cells = <[String; 8]>::default();
        cells[0].clone_from(&self.row);
        if let Some((unit, old, new)) = &self.figures {
            cells[1].clone_from(unit);
            for (at, median) in [(2, old), (4, new)] {
                cells[at] = figure(median.value);
                cells[at + 1] = format!("{:.0}", median.spread_percent());
            }
            if old.value != 0.0 {
                cells[6] = format!("{:+.0} %", (new.value - old.value) / old.value.abs() * 100.0);
            }
        }
        cells[7] = match self.verdict {
            Verdict::NotSlower => "not slower".to_owned(),
            Verdict::WithinNoise => "within noise".to_owned(),
            Verdict::Slower => "SLOWER".to_owned(),
            Verdict::Added => "only in this checkout".to_owned(),
            Verdict::Removed => format!("only at {revision}"),
            Verdict::OtherUnit => format!("has another unit at {revision}"),
            Verdict::NotMeasured => "NOT MEASURED".to_owned(),
        };
        cells
    }
}

/// Returns the figure of `row` in each run, or `None` if a run lacks it.
fn figures_of<'a>(row: &str, runs: &'a [Run]) -> Option<Vec<&'a Figure>> {
    runs.iter().map(|run| run.iter().find(|figure| figure.name == row)).collect()
}

/// Returns the median of the runs, with the range of all their rounds.
fn pool(figures: &[&Figure]) -> Median {
    let values: Vec<f64> = figures.iter().map(|figure| figure.ours).collect();
    let ends: Vec<f64> = figures.iter().flat_map(|figure| figure.ours_range).collect();
    Median { value: Median::of(&values).value, ..Median::of(&ends) }
}

fn is_enough(figures: &[&Figure]) -> bool {
    let rounds: usize = figures.iter().map(|figure| figure.rounds.max(1)).sum();
    figures.len() >= RUNS_MIN && rounds >= ROUNDS_MIN
}

/// The results for all selected rows.
#[derive(Debug)]
pub(crate) struct Changes(pub(super) Vec<Change>);

impl Changes {
    pub(crate) fn table(&self, revision: &str) -> String {
        let head = ["name", "unit", revision, "±%", "now", "±%", "change", "verdict"];
        let mut lines = vec![head.map(str::to_owned)];
        lines.extend(self.0.iter().map(|change| change.cells(revision)));
        columns(&lines, &[0, 1, 7])
    }

    pub(crate) fn summary(&self, revision: &str) -> String {
        let (slower, unmeasured) = (self.rows(Verdict::Slower), self.rows(Verdict::NotMeasured));
        let (count, compared) = (slower.len(), self.compared());
        let mut summary = match compared {
            0 => format!("no row was compared with {revision}"),
            _ => format!("{count} of {compared} compared rows are slower than at {revision}"),
        };
        for (label, rows) in [(":", slower), ("\nnot measured:", unmeasured)] {
            if !rows.is_empty() {
                summary += &format!("{label} {}", rows.join(", "));
            }
        }
        summary
    }

    /// Returns 1 if a row is slower. Otherwise returns 2 if a row was not measured or no row was
    /// compared, and else 0.
    pub(crate) fn exit_code(&self) -> u8 {
        if !self.rows(Verdict::Slower).is_empty() {
            1
        } else if !self.rows(Verdict::NotMeasured).is_empty() || self.compared() == 0 {
            2
        } else {
            0
        }
    }

    fn compared(&self) -> usize {
        self.0.iter().filter(|change| change.figures.is_some()).count()
    }

    fn rows(&self, verdict: Verdict) -> Vec<&str> {
        let changes = self.0.iter().filter(|change| change.verdict == verdict);
        changes.map(|change| change.row.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Change, Changes, Figure, Run, Verdict};

    /// Returns a run for each range. A range of one value has one round, and any other has seven.
    fn runs(unit: &str, ranges: &[[f64; 2]]) -> Vec<Run> {
        let run = |&[least, most]: &[f64; 2]| {
            let (name, unit, ours) = ("row".to_owned(), unit.to_owned(), least.midpoint(most));
            let rounds = if least == most { 1 } else { 7 };
            vec![Figure { name, unit, ours, ours_range: [least, most], rounds }]
        };
        ranges.iter().map(run).collect()
    }

    fn verdict(unit: &str, before: &[[f64; 2]], now: &[[f64; 2]]) -> Option<Verdict> {
        Change::judge("row", &runs(unit, before), &runs(unit, now)).map(|change| change.verdict)
    }

    #[test]
    fn the_unit_decides_which_direction_is_slower() {
        let (low, high) = ([[10.0, 12.0]; 2], [[13.0, 15.0]; 2]);
        for cost in ["us", "MB RSS", "B/s a node", "ms a virtual s"] {
            assert_eq!(verdict(cost, &low, &high), Some(Verdict::Slower), "{cost}");
            assert_eq!(verdict(cost, &high, &low), Some(Verdict::NotSlower), "{cost}");
        }
        for rate in ["calls/s", "a second"] {
            assert_eq!(verdict(rate, &high, &low), Some(Verdict::Slower), "{rate}");
            assert_eq!(verdict(rate, &low, &high), Some(Verdict::NotSlower), "{rate}");
        }
    }

    #[test]
    fn ranges_that_overlap_in_any_run_are_noise() {
        let now = [[13.0, 15.0], [11.5, 20.0]];
        assert_eq!(verdict("us", &[[10.0, 12.0]; 2], &now), Some(Verdict::WithinNoise));
    }

    #[test]
    fn a_change_within_the_tolerance_is_not_slower() {
        assert_eq!(verdict("B", &[[100.0; 2]], &[[104.0; 2]]), Some(Verdict::NotSlower));
    }

    #[test]
    fn a_slower_row_needs_a_second_run() {
        assert_eq!(verdict("us", &[[10.0, 12.0]], &[[13.0, 15.0]]), None);
    }

    #[test]
    fn a_slower_row_with_one_reading_needs_five_runs() {
        assert_eq!(verdict("jobs", &[[0.0; 2]; 4], &[[1.0; 2]; 4]), None);
        assert_eq!(verdict("jobs", &[[0.0; 2]; 5], &[[1.0; 2]; 5]), Some(Verdict::Slower));
    }

    #[test]
    fn different_units_are_not_compared() {
        let change = Change::judge("row", &runs("us", &[[1.0; 2]]), &runs("ns", &[[900.0; 2]]));
        assert_eq!(change.unwrap().verdict, Verdict::OtherUnit);
    }

    #[test]
    fn a_row_that_one_run_lacks_is_not_measured() {
        let change = Change::judge("row", &runs("us", &[[1.0; 2]]), &[Vec::new()]);
        assert_eq!(change.unwrap().verdict, Verdict::NotMeasured);
    }

    #[test]
    fn a_comparison_of_no_rows_does_not_pass() {
        assert_eq!(Changes(vec![Change::new("row".to_owned(), Verdict::Added)]).exit_code(), 2);
    }
}
