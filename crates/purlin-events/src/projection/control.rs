//! The record `p/NAME`, which lists the generations of a projection.

use serde::{Deserialize, Serialize};

use crate::{
    Consumer, EventError, Scope,
    backend::{Commit, Freshness},
    limits::check_name,
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Control {
    /// The greatest number so far.
    last: u64,
    /// The generation that readers see.
    pub(super) live: Option<Generation>,
    pub(super) building: Option<Generation>,
    /// Whether `live` has stopped, so that `building` can overtake it before the swap. Readers then never
    /// see an event disappear.
    pub(super) is_frozen: bool,
    /// The generations whose records must be deleted.
    pub(super) retired: Vec<u64>,
    /// Why the last swap failed.
    pub(crate) obstacle: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Generation {
    pub(super) number: u64,
    /// The version of the code that builds it. After a rebuild, the first node to notice sets its own.
    pub(super) version: Option<u32>,
}

pub(super) fn key(name: &str) -> String {
    format!("p/{name}")
}

/// Returns the name of the generation's subscription.
pub(super) fn subscription(name: &str, generation: u64) -> String {
    format!("{name}@{generation}")
}

/// Returns the start of the keys of the generation's rows.
pub(super) fn rows(name: &str, generation: u64) -> String {
    format!("m/{name}@{generation}/")
}

impl Control {
    pub(crate) fn exists(&self) -> bool {
        self.live.or(self.building).is_some()
    }

    /// Returns the subscription of the live generation.
    pub(super) fn live(&self, name: &str) -> Option<String> {
        self.live.map(|it| subscription(name, it.number))
    }

    /// Returns the subscription of the generation that is live, or else will be.
    pub(crate) fn serving(&self, name: &str) -> Option<String> {
        let serving = self.live.filter(|_| !self.is_frozen).or(self.building);
        serving.map(|it| subscription(name, it.number))
    }

    pub(crate) fn is_building(&self, number: &str) -> bool {
        self.building.is_some_and(|it| it.number.to_string() == number)
    }

    /// Lists the generations that code of `version` must run, each with whether it is live.
    pub(super) fn running(&self, version: u32) -> Vec<(u64, bool)> {
        let both = [(self.live.filter(|_| !self.is_frozen), true), (self.building, false)];
        let own = |(it, is_live): (Option<Generation>, bool)| {
            Some((it.filter(|it| it.version == Some(version))?.number, is_live))
        };
        both.into_iter().filter_map(own).collect()
    }

    /// Notes that a node runs the code of `version`. Older code changes nothing, so that the nodes of
    /// a rolling deploy do not start rebuilds in turns.
    pub(super) fn enter(&mut self, version: u32) {
        let newest = self.building.or(self.live).map(|it| it.version);
        match (newest, &mut self.building) {
            (Some(None), Some(building)) => building.version = Some(version),
            (None, _) if self.last == 0 => self.live = self.next(Some(version)),
            (Some(Some(newest)), None) if self.is_frozen && newest == version => {
                self.build(Some(version))
            }
            (Some(Some(newest)), _) if newest >= version => {}
            _ => self.build(Some(version)),
        }
    }

    /// Builds a successor of the generation `number`, unless it has one.
    pub(super) fn replace(&mut self, number: u64, version: u32) {
        if self.building.or(self.live).is_some_and(|newest| newest.number == number) {
            self.build(Some(version));
        }
    }

    fn build(&mut self, version: Option<u32>) {
        self.retired.extend(self.building.map(|it| it.number));
        (self.building, self.obstacle) = (self.next(version), None);
    }

    fn next(&mut self, version: Option<u32>) -> Option<Generation> {
        self.last += 1;
        Some(Generation { number: self.last, version })
    }

    pub(super) fn swap(&mut self) {
        self.retired.extend(self.live.map(|it| it.number));
        (self.live, self.is_frozen, self.obstacle) = (self.building.take(), false, None);
    }

    fn retire(&mut self, number: u64) {
        self.is_frozen &= self.live.is_some_and(|it| it.number != number);
        for slot in [&mut self.live, &mut self.building] {
            self.retired.extend(slot.take_if(|it| it.number == number).map(|it| it.number));
        }
    }
}

impl Scope {
    /// Builds the read model of the projection `name` again from all events, beside the live one, and
    /// then swaps them. A node that runs the projection does the work.
    ///
    /// # Errors
    /// [`EventError::NotFound`], or the back end did not answer.
    #[purlin_macros::compiled_once]
    pub async fn rebuild(&self, name: &str) -> Result<(), EventError> {
        check_name("projection", name)?;
        if !self.control(name, Freshness::Latest).await?.0.exists() {
            return Err(EventError::NotFound(format!("projection {name:?}")));
        }
        self.change_control(name, |control| control.build(None)).await?;
        self.clear_retired(name).await
    }

    /// Returns the control record with its version.
    pub(crate) async fn control(
        &self,
        name: &str,
        age: Freshness,
    ) -> Result<(Control, u64), EventError> {
        let Some(record) = self.record(&key(name), age).await? else {
            return Ok(Default::default());
        };
        Ok((record.json()?, record.version))
    }

    pub(crate) async fn retire(&self, name: &str, generation: &str) -> Result<(), EventError> {
        let number = generation.parse().unwrap_or(0);
        self.change_control(name, |control| control.retire(number)).await?;
        self.clear_retired(name).await
    }

    pub(super) async fn change_control(
        &self,
        name: &str,
        change: impl Fn(&mut Control),
    ) -> Result<(), EventError> {
        loop {
            let (before, version) = self.control(name, Freshness::Latest).await?;
            let (mut after, mut commit) = (before.clone(), Commit::default());
            change(&mut after);
            commit.replace(key(name), version, &after);
            if after == before || self.commit(&commit).await? {
                return Ok(());
            }
        }
    }

    pub(super) async fn clear_retired(&self, name: &str) -> Result<(), EventError> {
        for number in self.control(name, Freshness::Monotonic).await?.0.retired {
            // Without its lanes, no consumer can write another row.
            Consumer::new(self, subscription(name, number)).delete().await?;
            self.clear(&rows(name, number)).await?;
            self.change_control(name, |control| control.retired.retain(|it| *it != number)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rolling_deploy_builds_the_new_version_once() {
        let mut control = Control::default();
        for version in [1, 1, 2, 1, 2, 1] {
            control.enter(version);
        }
        assert_eq!((control.running(1), control.running(2)), (vec![(1, true)], vec![(2, false)]));
        control.swap();
        control.enter(1);
        assert_eq!((control.running(1), control.running(2)), (vec![], vec![(2, true)]));
        assert_eq!(control.retired, [1]);
    }

    #[test]
    fn a_rebuild_lets_older_code_take_over_after_a_rollback() {
        let mut control = Control::default();
        control.enter(2);
        control.build(None);
        control.enter(1);
        assert_eq!(control.running(1), [(2, false)]);
    }

    #[test]
    fn a_frozen_generation_gets_another_successor() {
        let mut control = Control::default();
        control.enter(1);
        control.enter(2);
        control.is_frozen = true;
        control.retire(2);
        control.enter(1);
        assert_eq!(control.running(1), [(3, false)]);
    }
}
