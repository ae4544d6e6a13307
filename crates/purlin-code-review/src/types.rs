//! The types that a Rust file writes out for its variables and fields. Nothing is inferred.

use std::{collections::BTreeMap, ops::Range};

use crate::facts::{Expr, Kind};

/// These methods return their receiver, or the value in it.
const SAME_VALUE: &[&str] = &[".clone", ".as_ref", ".as_mut", ".unwrap", ".expect"];
const STEPS_MAX: usize = 8;

/// The resolved paths in a type. `Arc<Kv>` has two.
pub(crate) type Paths = Vec<String>;

#[derive(Debug, Default)]
pub(crate) struct Types {
    /// The declarations of each name, in the order of the source, with their bytes.
    pub(crate) variables: BTreeMap<String, Vec<(Range<usize>, Paths)>>,
    /// The fields of each struct. Those of a tuple struct are named by their index.
    pub(crate) structs: BTreeMap<String, BTreeMap<String, Paths>>,
}

impl<'a> Expr<'a> {
    /// Lists the paths in the declared type of this variable or field.
    pub(crate) fn type_paths(self) -> impl Iterator<Item = &'a str> {
        self.declared_type(STEPS_MAX).into_iter().flatten().map(String::as_str)
    }

    fn declared_type(self, steps: usize) -> Option<&'a Paths> {
        let (types, steps) = (&self.facts.types, steps.checked_sub(1)?);
        match self.kind() {
            Kind::Name => {
                let (start, origin) = (self.bytes().start, self.origin());
                let all = types.variables.get(self.name()).map_or(&[][..], Vec::as_slice);
                let declared = all[..all.partition_point(|(at, _)| at.start <= start)].last();
                // A later binding of the name hides the declaration.
                let is_visible = |at: &Range<usize>| {
                    let is_own = at.contains(&start) || self.scope().bytes().contains(&at.start);
                    is_own && origin.is_none_or(|(it, _)| it.bytes().start < at.end)
                };
                match declared.filter(|(at, _)| is_visible(at)) {
                    Some((_, paths)) => Some(paths),
                    None => origin?.0.declared_type(steps),
                }
            }
            Kind::Field => {
                let mut owners = self.child(0)?.declared_type(steps)?.iter();
                owners.find_map(|owner| types.structs.get(owner)?.get(self.name()))
            }
            _ if self.is_call(SAME_VALUE) => self.child(0)?.declared_type(steps),
            _ => None,
        }
    }
}
