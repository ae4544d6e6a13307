//! A map of children by id, with hashed lookup and ordered iteration.
//!
//! Each update of a child causes about a dozen lookups. In a B-tree, each lookup compares ids
//! scattered across memory, and the nodes are half empty. So the children are stored in a hash map
//! with a fast hasher. Only their ids are in a tree, which changes only on insertion and removal.

use std::{
    collections::{BTreeSet, HashMap},
    ops::{Bound, Index},
    sync::Arc,
};

use foldhash::fast::RandomState;

/// The state of each child. Iterates in id order, so behaviour never depends on hash values.
#[derive(Debug)]
pub(crate) struct Children<C> {
    /// Randomly seeded against hash flooding, because callers of actors can choose the ids.
    by_id: HashMap<Arc<str>, Box<C>, RandomState>,
    in_order: BTreeSet<Arc<str>>,
}

impl<C> Default for Children<C> {
    fn default() -> Self {
        Self { by_id: HashMap::default(), in_order: BTreeSet::new() }
    }
}

impl<C> Children<C> {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn get(&self, id: &str) -> Option<&C> {
        self.by_id.get(id).map(|child| &**child)
    }

    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut C> {
        self.by_id.get_mut(id).map(|child| &mut **child)
    }

    pub(crate) fn remove(&mut self, id: &str) {
        if self.by_id.remove(id).is_some() {
            self.in_order.remove(id);
        }
    }

    /// All ids, in order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.in_order.iter()
    }

    /// All children, in the order of their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &C)> {
        self.in_order.iter().map(|id| (id, &self[id]))
    }

    /// All children, in the order of their ids.
    pub(crate) fn values(&self) -> impl Iterator<Item = &C> {
        self.iter().map(|(_, child)| child)
    }

    /// The ids from `from` on, in order.
    pub(crate) fn ids_from<'a>(
        &'a self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a, C> {
        self.in_order.range::<str, _>((from, Bound::Unbounded))
    }
}

impl<C: Default> Children<C> {
    /// Returns the child, inserting a default value if it is absent.
    pub(crate) fn get_or_default(&mut self, id: &Arc<str>) -> &mut C {
        // Two lookups, because the entry API would clone the id on every call.
        if !self.by_id.contains_key(id) {
            self.in_order.insert(Arc::clone(id));
            self.by_id.insert(Arc::clone(id), Box::default());
        }
        self.by_id.get_mut(id).expect("inserted above")
    }
}

impl<C> Index<&Arc<str>> for Children<C> {
    type Output = C;

    fn index(&self, id: &Arc<str>) -> &C {
        self.get(id).expect("every ordered id is in the map")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn children_behave_like_an_ordered_map(
            steps in prop::collection::vec((0_u8..3, 0_u8..20, any::<u8>()), 0..200),
            from in 0_u8..20,
        ) {
            let id = |n: u8| -> Arc<str> { format!("child-{n}").into() };
            let (mut children, mut model) = (Children::<u8>::default(), BTreeMap::new());
            for (what, n, value) in steps {
                let id = id(n);
                match what {
                    0 => {
                        children.remove(&id);
                        model.remove(&id);
                    }
                    1 => {
                        *children.get_or_default(&id) = value;
                        model.insert(id, value);
                    }
                    _ => prop_assert_eq!(children.get(&id), model.get(&id)),
                }
            }
            prop_assert!(children.iter().eq(&model));
            prop_assert!(children.ids().eq(model.keys()) && children.values().eq(model.values()));
            let from = id(from);
            let wanted = model.range(Arc::clone(&from)..).map(|(id, _)| id);
            prop_assert!(children.ids_from(Bound::Included(&from)).eq(wanted));
        }
    }
}
