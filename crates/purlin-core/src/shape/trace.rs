//! Obtains the shape of one value from its `Serialize`, for a writer that cannot probe its type.
//!
//! The shape lacks the variants, and the contents of options and lists, that the value does not have.

use serde::{Serialize, ser};

use crate::shape::{
    Error,
    tree::{Member, Names, Node, NodeId, Shape},
};

/// Each level of a recursive value has its own nodes, so a large tree would have a large shape.
const NODES_MAX: usize = 4_096;

/// Returns the shape of the postcard of `value`. There is none if it skips a field, or if the elements of a list differ in kind.
pub(crate) fn shape_of<T: Serialize + ?Sized>(value: &T) -> Option<Shape> {
    let mut nodes = vec![Node::Unknown];
    value.serialize(Tracer { nodes: &mut nodes, id: 0, position: 0 }).ok()?;
    Some(Shape { nodes })
}

/// Records a value in the node `id`, or checks it against the earlier values there.
struct Tracer<'a> {
    nodes: &'a mut Vec<Node>,
    id: NodeId,
    /// The number of parts so far.
    position: usize,
}

type Name = &'static str;

fn irregular() -> Error {
    Error::new("no shape describes the value")
}

fn unnamed(node: NodeId) -> Member {
    Member { names: Names(String::new()), node, is_optional: false }
}

impl Tracer<'_> {
    fn leaf(self, node: Node) -> Result<(), Error> {
        let own = &mut self.nodes[self.id];
        if *own == Node::Unknown {
            *own = node;
        } else if *own != node {
            return Err(irregular());
        }
        Ok(())
    }

    /// Adds `count` nodes, and returns the first.
    fn add(&mut self, count: usize) -> Result<NodeId, Error> {
        let first = self.nodes.len();
        let len = first.checked_add(count).filter(|it| *it <= NODES_MAX).ok_or_else(irregular)?;
        self.nodes.resize(len, Node::Unknown);
        Ok(first)
    }

    /// Makes an unknown node a container of `count` new ones. `new` gets the first of them.
    fn open(
        mut self,
        count: usize,
        new: impl FnOnce(NodeId) -> Node,
        is_same: impl FnOnce(&Node) -> bool,
    ) -> Result<Self, Error> {
        if self.nodes[self.id] == Node::Unknown {
            let first = self.add(count)?;
            self.nodes[self.id] = new(first);
        }
        if is_same(&self.nodes[self.id]) { Ok(self) } else { Err(irregular()) }
    }

    fn option(self) -> Result<Self, Error> {
        self.open(1, Node::Option, |it| matches!(it, Node::Option(_)))
    }

    fn variant(self, name: Name, index: u32, variant: Name) -> Result<Self, Error> {
        let new = |_| Node::Enum(name.to_owned(), Vec::new());
        let mut this = self.open(0, new, |it| matches!(it, Node::Enum(..)))?;
        let count = |node: &Node| if let Node::Enum(_, all) = node { all.len() } else { 0 };
        let missing = (index as usize + 1).saturating_sub(count(&this.nodes[this.id]));
        let first = this.add(missing)?;
        if let Node::Enum(_, all) = &mut this.nodes[this.id] {
            all.extend((first..first + missing).map(unnamed));
        }
        this.position = index as usize;
        Ok(Self { id: this.next(variant)?, position: 0, nodes: this.nodes })
    }

    /// Returns the node of the next part. `name` is that of a field or variant.
    fn next(&mut self, name: Name) -> Result<NodeId, Error> {
        let position = self.position;
        self.position += 1;
        let found = match &mut self.nodes[self.id] {
            Node::Option(inner) | Node::List(inner) => Some(*inner),
            Node::Map(key, value) => Some([*key, *value][position % 2]),
            Node::Tuple(all) => all.get(position).copied(),
            Node::Struct(_, all) | Node::Enum(_, all) => all.get_mut(position).and_then(|it| {
                if it.names.0.is_empty() {
                    name.clone_into(&mut it.names.0);
                }
                (it.names.0 == name).then_some(it.node)
            }),
            _ => None,
        };
        found.ok_or_else(irregular)
    }

    fn part<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> Result<(), Error> {
        let id = self.next(name)?;
        value.serialize(Tracer { nodes: self.nodes, id, position: 0 })
    }

    fn close(self) -> Result<(), Error> {
        match &self.nodes[self.id] {
            Node::Tuple(all) if all.len() != self.position => Err(irregular()),
            Node::Struct(_, all) if all.len() != self.position => Err(irregular()),
            _ => Ok(()),
        }
    }
}

macro_rules! leaves {
    ($($method:ident($($type:ty)?) => $node:expr;)*) => {$(
        fn $method(self $(, _: $type)?) -> Result<(), Error> {
            self.leaf($node)
        }
    )*};
}

impl ser::Serializer for Tracer<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeMap = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_bool(bool) => Node::Bool; serialize_char(char) => Node::Char;
        serialize_u8(u8) => Node::Unsigned(8); serialize_i8(i8) => Node::Signed(8);
        serialize_u16(u16) => Node::Unsigned(16); serialize_i16(i16) => Node::Signed(16);
        serialize_u32(u32) => Node::Unsigned(32); serialize_i32(i32) => Node::Signed(32);
        serialize_u64(u64) => Node::Unsigned(64); serialize_i64(i64) => Node::Signed(64);
        serialize_u128(u128) => Node::Unsigned(128); serialize_i128(i128) => Node::Signed(128);
        serialize_f32(f32) => Node::Float(32); serialize_f64(f64) => Node::Float(64);
        serialize_str(&str) => Node::Text; serialize_bytes(&[u8]) => Node::Bytes;
        serialize_unit() => Node::Unit; serialize_unit_struct(Name) => Node::Unit;
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.option().map(drop)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.option()?.part("", value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: Name,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        self.open(1, Node::List, |it| matches!(it, Node::List(_)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        self.open(2, |key| Node::Map(key, key + 1), |it| matches!(it, Node::Map(..)))
    }

    fn serialize_tuple(self, len: usize) -> Result<Self, Error> {
        let new = |first| Node::Tuple((first..first + len).collect());
        self.open(len, new, |it| matches!(it, Node::Tuple(_)))
    }

    fn serialize_tuple_struct(self, _: Name, len: usize) -> Result<Self, Error> {
        self.serialize_tuple(len)
    }

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self, Error> {
        let new =
            |first| Node::Struct(name.to_owned(), (first..first + len).map(unnamed).collect());
        self.open(len, new, |it| matches!(it, Node::Struct(..)))
    }

    fn serialize_unit_variant(self, name: Name, index: u32, variant: Name) -> Result<(), Error> {
        self.variant(name, index, variant)?.leaf(Node::Unit)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.variant(name, index, variant)?)
    }

    fn serialize_tuple_variant(
        self,
        name: Name,
        index: u32,
        variant: Name,
        len: usize,
    ) -> Result<Self, Error> {
        self.variant(name, index, variant)?.serialize_tuple(len)
    }

    fn serialize_struct_variant(
        self,
        name: Name,
        index: u32,
        variant: Name,
        len: usize,
    ) -> Result<Self, Error> {
        self.variant(name, index, variant)?.serialize_struct(variant, len)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($part:ident: $($method:ident($($field:ident)?))* $(, $skip:ident)?;)*) => {$(
        impl ser::$part for Tracer<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: Name,)? value: &T) -> Result<(), Error> {
                self.part([$($field,)? ""][0], value)
            })*

            $(fn $skip(&mut self, _: Name) -> Result<(), Error> {
                Err(irregular())
            })?

            fn end(self) -> Result<(), Error> {
                self.close()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(field), skip_field;
    SerializeStructVariant: serialize_field(field), skip_field;
}
