//! The invariants of the core's state, which hold between steps.
//!
//! A node may have a million children, so a step checks only the totals and, in debug builds, the
//! child that its input names. The simulation checks all children.

use std::sync::Arc;

use super::{Core, Gate, Stage};

impl Core {
    /// Asserts that no index has more entries than there are children.
    pub(super) fn assert_counts(&self) {
        let (children, specs, timers) = (self.children.len(), self.spec_count, self.timers.len());
        assert!(specs <= children, "{specs} specs are counted for {children} children");
        assert!(timers <= children, "{timers} timers are set for {children} children");
    }

    /// Asserts that the child's timer is set, and that it runs only its current spec and only if
    /// the split policy allows that.
    pub(super) fn assert_child(&self, id: &Arc<str>) {
        let Some(child) = self.children.get(id) else { return };
        if let Some(due) = child.due {
            assert!(self.timers.contains(&(due, Arc::clone(id))), "{id} has no timer at {due:?}");
        }
        if let Some(local) = &child.local
            && matches!(local.stage, Stage::Running(_))
        {
            assert_eq!(Some(local.spec), self.version(id), "{id} runs an outdated spec");
            assert!(!matches!(self.gate, Gate::Shut(_)), "{id} runs despite {:?}", self.gate);
        }
    }

    /// Asserts the invariants of every child, and that the indexes match the children exactly.
    #[cfg(test)]
    pub(super) fn assert_all(&self) {
        let (mut specs, mut timers, mut on_node) = (0, 0, std::collections::BTreeMap::new());
        for (id, child) in self.children.iter() {
            self.assert_child(id);
            specs += usize::from(child.spec.is_some());
            timers += usize::from(child.due.is_some());
            if let Some((_, node)) = &child.counted {
                *on_node.entry(node.clone()).or_default() += 1;
            }
        }
        assert_eq!(
            (self.spec_count, self.timers.len(), &self.children_per_node),
            (specs, timers, &on_node)
        );
    }
}
