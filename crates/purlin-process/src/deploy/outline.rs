//! Lists the parts of a shape, each with its path and a description.

use super::Encoding;
use crate::shape::tree::{Member, Node, NodeId, Shape, split};

/// Beyond it, the parts of a container are not listed. Types that contain each other can have very many paths.
const LINES_MAX: usize = 20_000;

pub(super) const OPTIONAL: &str = "optional ";
pub(super) const UNCHECKED: &str = "unchecked";
/// The marks that may follow the kind, each after a comma.
pub(super) const DEFAULT: &str = "has a default";
pub(super) const VARIANT: &str = "a variant";

struct Outline<'a> {
    shape: &'a Shape,
    encoding: Encoding,
    lines: Vec<(String, String)>,
    /// The containers around the present part, each with its path.
    ancestors: Vec<(NodeId, String)>,
}

/// Returns a part before its own parts, whose paths begin with its path.
pub(super) fn of(shape: &Shape, encoding: Encoding) -> Vec<(String, String)> {
    let mut outline = Outline { shape, encoding, lines: Vec::new(), ancestors: Vec::new() };
    outline.add(0, "", "");
    outline.lines
}

/// Whether `path` leads to a part of the value at `owner`.
pub(super) fn is_within(path: &str, owner: &str) -> bool {
    owner == "." || path.strip_prefix(owner).is_some_and(|it| it.starts_with(['.', '[', '{', ':']))
}

impl Outline<'_> {
    fn add(&mut self, id: NodeId, path: &str, marks: &str) {
        let ((mut id, mut node), mut options) = (self.shape.get(id), 0);
        // A newtype can be an option of itself.
        while let Node::Option(inner) = node
            && options < self.shape.nodes.len()
        {
            ((id, node), options) = (self.shape.get(*inner), options + 1);
        }
        let ancestor = self.ancestors.iter().find(|it| it.0 == id);
        let is_listed = ancestor.is_none() && self.lines.len() < LINES_MAX;
        let kind = match (node, ancestor) {
            (_, Some((_, first))) => format!("as {first}"),
            (Node::Unknown, _) => UNCHECKED.to_owned(),
            (Node::Struct(..), _) => "a struct".to_owned(),
            (Node::Enum(..), _) => "an enum".to_owned(),
            _ => node.to_string(),
        };
        let shown = if path.is_empty() { "." } else { path }.to_owned();
        self.lines.push((shown.clone(), format!("{}{kind}{marks}", OPTIONAL.repeat(options))));
        if is_listed {
            self.ancestors.push((id, shown));
            self.add_parts(node, path);
            self.ancestors.pop();
        }
    }

    fn add_parts(&mut self, node: &Node, path: &str) {
        match node {
            Node::List(element) => self.add(*element, &format!("{path}[]"), ""),
            Node::Map(key, value) => {
                self.add(*key, &format!("{path}{{key}}"), "");
                self.add(*value, &format!("{path}{{value}}"), "");
            }
            Node::Tuple(all) => {
                (0..).zip(all).for_each(|(at, it)| self.add(*it, &format!("{path}.{at}"), ""));
            }
            Node::Struct(_, fields) => self.add_members(fields, &format!("{path}."), None),
            Node::Enum(_, all) => self.add_members(all, &format!("{path}::"), Some(VARIANT)),
            _ => {}
        }
    }

    fn add_members(&mut self, members: &[Member], start: &str, mark: Option<&str>) {
        for (position, member) in (1..).zip(members) {
            let names =
                Vec::from_iter(split(&member.names.0).map(|it| it.escape_debug().to_string()));
            let mark = mark.or_else(|| member.is_optional.then_some(DEFAULT));
            let mut marks = mark.map(|it| format!(", {it}")).unwrap_or_default();
            if self.encoding == Encoding::Postcard {
                marks += &format!(", number {position}");
            }
            self.add(member.node, &format!("{start}{}", names.join("|")), &marks);
        }
    }
}
