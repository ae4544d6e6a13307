//! Finds the differences between two shapes that no value survives.
//!
//! Other differences depend on the value, such as a new variant or a narrower number. The reader finds those.

use std::collections::BTreeSet;

use crate::shape::{
    Error,
    tree::{Member, Node, NodeId, Shape},
};

/// A pair of nodes that is still to be compared, with the field that has them.
type Pair = (NodeId, NodeId, Option<String>);

/// Fails if `reader` can read no value of some part of `writer`.
pub(crate) fn check(writer: &Shape, reader: &Shape) -> Result<(), Error> {
    let (mut pairs, mut seen) = (vec![(0, 0, None)], BTreeSet::new());
    while let Some((written, read, place)) = pairs.pop() {
        let (written, read) = (writer.get(written), reader.get(read));
        if seen.insert((written.0, read.0)) {
            let parts = compare(writer, written, read);
            let parts = parts.map_err(|error| place.iter().fold(error, Error::at))?;
            pairs
                .extend(parts.into_iter().map(|(a, b, own)| (a, b, own.or_else(|| place.clone()))));
        }
    }
    Ok(())
}

fn compare(
    writer: &Shape,
    written: (NodeId, &Node),
    read: (NodeId, &Node),
) -> Result<Vec<Pair>, Error> {
    let pair = |a: &NodeId, b: &NodeId| (*a, *b, None);
    Ok(match (written.1, read.1) {
        (Node::Unknown, _)
        | (_, Node::Unknown)
        | (Node::Unit, Node::Unit)
        | (Node::Bool, Node::Bool)
        | (
            Node::Unsigned(_) | Node::Signed(_),
            Node::Unsigned(_) | Node::Signed(_) | Node::Float(_),
        )
        | (Node::Float(_), Node::Float(_))
        | (Node::Char | Node::Text, Node::Char | Node::Text)
        | (Node::Bytes, Node::Bytes | Node::List(_))
        | (Node::List(_), Node::Bytes) => Vec::new(),
        (Node::Option(a), Node::Option(b)) | (Node::List(a), Node::List(b)) => vec![pair(a, b)],
        (Node::Option(a), _) => vec![pair(a, &read.0)],
        (_, Node::Option(b)) => vec![pair(&written.0, b)],
        (Node::Map(a, c), Node::Map(b, d)) => vec![pair(a, b), pair(c, d)],
        (Node::Tuple(a), Node::Tuple(b)) if a.len() == b.len() => {
            a.iter().zip(b).map(|(a, b)| pair(a, b)).collect()
        }
        (Node::Tuple(all), Node::List(b)) => all.iter().map(|a| pair(a, b)).collect(),
        (Node::List(a), Node::Tuple(all)) => all.iter().map(|b| pair(a, b)).collect(),
        (Node::Struct(..), Node::Map(..)) | (Node::Map(..), Node::Struct(..)) => Vec::new(),
        (Node::Struct(name, a), Node::Struct(_, b)) => fields(writer, name, a, b)?,
        (Node::Struct(name, a), Node::Unit) => fields(writer, name, a, &[])?,
        (Node::Unit, Node::Struct(name, b)) => fields(writer, name, &[], b)?,
        (Node::Enum(name, a), Node::Enum(_, b)) => shared(name, a, b),
        (written, read) => {
            return Err(Error::new(format_args!("{written} cannot be read as {read}")));
        }
    })
}

fn fields(
    writer: &Shape,
    name: &str,
    written: &[Member],
    read: &[Member],
) -> Result<Vec<Pair>, Error> {
    let lacks =
        |all: &[Member], field: &Member| !all.iter().any(|it| it.names.overlaps(&field.names));
    let may_be_empty =
        |it: &Member| matches!(writer.get(it.node).1, Node::Option(_) | Node::Unit | Node::Unknown);
    if let Some(field) = written.iter().find(|it| lacks(read, it) && !may_be_empty(it)) {
        return Err(crate::shape::named::dropped(name, &field.names));
    }
    match read.iter().find(|it| lacks(written, it) && !it.is_optional) {
        Some(field) => Err(Error::new(format_args!("missing field `{}`", field.names)).at(name)),
        None => Ok(shared(name, written, read)),
    }
}

fn shared(name: &str, written: &[Member], read: &[Member]) -> Vec<Pair> {
    let pair = |a: &Member| {
        let b = read.iter().find(|it| it.names.overlaps(&a.names))?;
        Some((a.node, b.node, Some(format!("{name}.{}", a.names))))
    };
    written.iter().filter_map(pair).collect()
}
