//! Obtains the shape of a type from its `Deserialize`, without a derive and without a valid value.
//!
//! One run follows a path of fields and variants, records what the type then asks for, and fails. Only a map's key and
//! the earlier elements of a tuple need a value. They get a sample, which the type may refuse.

mod deserializer;

use std::{
    cell::Cell,
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use serde::de::DeserializeOwned;

use self::deserializer::{Probe, SAMPLES};
use crate::shape::tree::{Member, Names, Node, NodeId, Shape};

const DEPTH_MAX: usize = 64;
const NODES_MAX: usize = 20_000;
/// A longer tuple is unknown, because each element costs a sample of all earlier ones.
const TUPLE_MAX: usize = 64;
/// No type has a member of this name.
const STRANGE_NAME: &str = "\0";

/// Leads from a type to one of its parts.
#[derive(Debug, Clone)]
enum Step {
    /// An element of a tuple. The first is also the content of an option, a list or a newtype, and the key of a map.
    Element(usize),
    Member(&'static str),
    /// Asks which member has this name.
    Identify(&'static str),
    /// Gives a struct only these fields.
    Offer(Vec<&'static str>),
}

/// What a type has asked for at the end of a path.
#[derive(Debug, Clone)]
enum Found {
    Leaf(Node),
    Option,
    List,
    Map,
    Tuple(usize),
    Newtype(Type),
    Struct(Type, &'static [&'static str]),
    Enum(Type, &'static [&'static str]),
    /// Equal for the aliases of one member.
    Identity(u64),
    /// The first field that the struct requires beyond the offered ones.
    Missing(Option<&'static str>),
}

/// The name of a type, and that of its visitor, which includes the module and the generic arguments.
type Type = (&'static str, &'static str);

struct Explorer {
    deserialize: fn(Probe<'_>),
    path: Vec<Step>,
    nodes: Vec<Node>,
    known: BTreeMap<Type, NodeId>,
    /// Whether a struct refuses to be read by names.
    needs_positions: bool,
}

/// Returns the shape of `T`, and whether its values must be sent with names because a part of the shape is unknown.
#[must_use]
pub fn shape_of<T: DeserializeOwned>() -> (Shape, bool) {
    explore(|probe| drop(T::deserialize(probe)))
}

fn explore(deserialize: fn(Probe<'_>)) -> (Shape, bool) {
    let (path, nodes, known) = Default::default();
    let mut explorer = Explorer { deserialize, path, nodes, known, needs_positions: false };
    explorer.node();
    let needs_names = !explorer.needs_positions && explorer.nodes.contains(&Node::Unknown);
    (Shape { nodes: explorer.nodes }, needs_names)
}

impl Explorer {
    fn run(&self) -> Option<Found> {
        SAMPLES.iter().find_map(|samples| {
            let found = Cell::new(None);
            let probe = Probe { path: Some(&self.path), found: &found, samples, depth: 0 };
            // A type may panic at a sample that it does not expect.
            drop(catch_unwind(AssertUnwindSafe(|| (self.deserialize)(probe))));
            found.take()
        })
    }

    fn after<T>(&mut self, step: Step, visit: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(step);
        let result = visit(self);
        self.path.pop();
        result
    }

    fn element(&mut self, index: usize) -> NodeId {
        self.after(Step::Element(index), Self::node)
    }

    /// Describes the type at the end of the path.
    fn node(&mut self) -> NodeId {
        let (id, is_within_limits) =
            (self.nodes.len(), self.path.len() < DEPTH_MAX && self.nodes.len() < NODES_MAX);
        let found = is_within_limits.then(|| self.run()).flatten();
        if let Some(Found::Newtype(it) | Found::Struct(it, _) | Found::Enum(it, _)) = &found {
            let known = *self.known.entry(*it).or_insert(id);
            if known != id {
                return known;
            }
        }
        self.nodes.push(Node::Unknown);
        self.nodes[id] = match found {
            Some(Found::Leaf(node)) => node,
            Some(Found::Option) => Node::Option(self.element(0)),
            Some(Found::List) => Node::List(self.element(0)),
            Some(Found::Map) => Node::Map(self.element(0), self.element(1)),
            Some(Found::Tuple(len @ ..=TUPLE_MAX)) => {
                Node::Tuple((0..len).map(|index| self.element(index)).collect())
            }
            Some(Found::Newtype(_)) => Node::Newtype(self.element(0)),
            Some(Found::Struct((name, _), fields)) => {
                Node::Struct(name.to_owned(), self.fields(fields))
            }
            Some(Found::Enum((name, _), variants)) => {
                let variants = self.group_aliases(variants).into_iter();
                Node::Enum(name.to_owned(), variants.map(|it| self.member(it, false)).collect())
            }
            _ => Node::Unknown,
        };
        id
    }

    fn member(&mut self, names: &[&'static str], is_optional: bool) -> Member {
        let node = self.after(Step::Member(names[0]), Self::node);
        Member { names: Names::of(names), node, is_optional }
    }

    fn fields(&mut self, names: &'static [&'static str]) -> Vec<Member> {
        self.needs_positions |= names.first().is_some_and(|it| self.identity(it).is_none());
        let (mut required, mut is_sure) = (Vec::new(), false);
        while required.len() <= names.len() {
            match self.after(Step::Offer(required.clone()), |it| it.run()) {
                Some(Found::Missing(Some(name))) => required.push(name),
                found => {
                    is_sure = found.is_some();
                    break;
                }
            }
        }
        let groups = self.group_aliases(names);
        let member = |names: &[&'static str]| {
            let mut member =
                self.member(names, is_sure && !names.iter().any(|it| required.contains(it)));
            member.is_optional |= !is_sure && matches!(self.nodes[member.node], Node::Option(_));
            member
        };
        groups.into_iter().map(member).collect()
    }

    fn identity(&mut self, name: &'static str) -> Option<u64> {
        match self.after(Step::Identify(name), |it| it.run()) {
            Some(Found::Identity(identity)) => Some(identity),
            _ => None,
        }
    }

    /// Serde lists the aliases of a member beside its name, as if they were members.
    fn group_aliases(&mut self, names: &'static [&'static str]) -> Vec<&'static [&'static str]> {
        let identities = BTreeMap::from_iter(names.iter().map(|it| (*it, self.identity(it))));
        // A visitor that reads the names as text gives all the same identity.
        let strange = self.identity(STRANGE_NAME);
        let is_alias = |a: &&str, b: &&str| {
            identities[a] == identities[b] && identities[a].is_some() && identities[a] != strange
        };
        names.chunk_by(is_alias).collect()
    }
}
