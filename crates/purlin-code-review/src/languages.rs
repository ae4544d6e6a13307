//! Parses a file with tree-sitter, and turns its syntax into [`Facts`].

mod elixir;
mod erlang;
mod rust;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use tree_sitter::{Node, ParseOptions, ParseState, Parser, Tree};

use crate::{
    facts::{Facts, Item, Kind},
    types::Types,
};

/// Deeper syntax is left out, because each level needs stack.
const DEPTH_MAX: usize = 400;
const PARSE_WITHIN: Duration = Duration::from_secs(10);
/// The functions that an import of a whole module provides, as far as the rules need them.
const EXPORTS: &[(&str, &[&str])] = &[
    ("rpc", &["call", "multicall", "block_call", "cast"]),
    ("erpc", &["call", "multicall", "cast"]),
    ("global", &["trans", "set_lock", "register_name", "whereis_name"]),
    ("Node", &["list", "connect", "set_cookie"]),
    ("DateTime", &["utc_now", "diff"]),
    ("System", &["system_time", "os_time"]),
    ("tokio.sync.mpsc", &["unbounded_channel"]),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Language {
    Elixir,
    Erlang,
    Rust,
}

/// Collects the items of a file, in order.
struct Builder<'s> {
    source: &'s str,
    items: Vec<Item<'s>>,
    parent: usize,
    depth: usize,
    is_too_deep: bool,
    has_tests: bool,
    /// The full name of each alias or imported name.
    aliases: BTreeMap<String, String>,
    /// The modules whose functions are all imported.
    imports: Vec<String>,
    module: String,
    types: Types,
    lower: fn(&mut Self, Node<'_>),
}

/// A parsed file.
pub(crate) struct Parsed<'s> {
    pub(crate) facts: Facts<'s>,
    tree: Tree,
    is_too_deep: bool,
}

/// Leaves out test code inside the file, unless `has_tests` is set.
pub(crate) fn parse(
    language: Language,
    source: &str,
    has_tests: bool,
) -> Result<Parsed<'_>, String> {
    let (grammar, lower): (_, fn(&mut Builder<'_>, Node<'_>)) = match language {
        Language::Elixir => (tree_sitter_elixir::LANGUAGE, elixir::lower),
        Language::Erlang => (tree_sitter_erlang::LANGUAGE, erlang::lower),
        Language::Rust => (tree_sitter_rust::LANGUAGE, rust::lower),
    };
    let (mut parser, started) = (Parser::new(), Instant::now());
    parser.set_language(&grammar.into()).map_err(|error| error.to_string())?;
    let mut in_time = |_: &ParseState| match started.elapsed() < PARSE_WITHIN {
        true => ControlFlow::Continue(()),
        false => ControlFlow::Break(()),
    };
    let options = Some(ParseOptions::new().progress_callback(&mut in_time));
    let mut read = |at: usize, _| source.as_bytes().get(at..).unwrap_or_default();
    let tree = parser.parse_with_options(&mut read, None, options);
    let tree = tree.ok_or_else(|| format!("parsing takes more than {PARSE_WITHIN:?}"))?;
    let mut builder = Builder {
        source,
        items: Vec::new(),
        parent: 0,
        depth: 0,
        is_too_deep: false,
        has_tests,
        aliases: BTreeMap::new(),
        imports: Vec::new(),
        module: String::new(),
        types: Types::default(),
        lower,
    };
    builder.add(Kind::Other, "", tree.root_node(), |it| it.visit(tree.root_node()));
    Ok(Parsed { is_too_deep: builder.is_too_deep, facts: builder.finish(language), tree })
}

impl Parsed<'_> {
    /// Says why a part of the file was not read.
    pub(crate) fn problem(&self) -> Option<String> {
        let mut cursor = self.tree.walk();
        if !cursor.node().has_error() {
            return self
                .is_too_deep
                .then(|| format!("it is nested more than {DEPTH_MAX} levels deep"));
        }
        while !cursor.node().is_error() && cursor.goto_first_child() {
            while !cursor.node().has_error() && cursor.goto_next_sibling() {}
        }
        Some(format!("syntax error at or after line {}", cursor.node().start_position().row + 1))
    }

    pub(crate) fn is_comment(&self, byte: usize) -> bool {
        let node = self.tree.root_node().descendant_for_byte_range(byte, byte + 1);
        node.is_some_and(|it| it.kind().contains("comment"))
    }
}

/// The children of `node`, without punctuation and comments.
fn children(node: Node<'_>) -> Vec<Node<'_>> {
    node.named_children(&mut node.walk()).filter(|it| !it.kind().ends_with("comment")).collect()
}

fn field<'t>(node: Node<'t>, name: &str) -> Option<Node<'t>> {
    node.child_by_field_name(name)
}

impl<'s> Builder<'s> {
    fn text<'t>(&self, node: impl Into<Option<Node<'t>>>) -> &'s str {
        node.into().and_then(|it| self.source.get(it.byte_range())).unwrap_or_default()
    }

    fn add(
        &mut self,
        kind: Kind,
        name: impl Into<Cow<'s, str>>,
        node: Node<'_>,
        fill: impl FnOnce(&mut Self),
    ) {
        let (at, parent) = (self.items.len(), self.parent);
        self.items.push(Item {
            kind,
            name: name.into(),
            parent,
            end: at + 1,
            bytes: node.byte_range(),
        });
        self.parent = at;
        fill(self);
        (self.parent, self.items[at].end) = (parent, self.items.len());
    }

    fn leaf(&mut self, kind: Kind, name: impl Into<Cow<'s, str>>, node: Node<'_>) {
        self.add(kind, name, node, |_| {});
    }

    /// Adds an item whose children are those of `node`.
    fn group(&mut self, kind: Kind, name: impl Into<Cow<'s, str>>, node: Node<'_>) {
        self.add(kind, name, node, |it| it.visit_all(children(node)));
    }

    /// Adds an item whose children are these fields of `node`.
    fn fields(
        &mut self,
        kind: Kind,
        name: impl Into<Cow<'s, str>>,
        node: Node<'_>,
        fields: &[&str],
    ) {
        self.add(kind, name, node, |it| {
            it.visit_all(fields.iter().filter_map(|name| field(node, name)))
        });
    }

    /// Adds a reference to a function, such as `&Node.ping/1`, as a closure that calls it.
    fn capture(&mut self, name: String, arity: Option<Node<'_>>, node: Node<'_>) {
        let arity: u8 = self.text(arity).trim_matches(['/', ' ']).parse().unwrap_or_default();
        self.add(Kind::Closure, "", node, |it| {
            it.leaf(Kind::Parameters, "", node);
            it.add(Kind::Call, name, node, |it| {
                (1..=arity).for_each(|index| it.leaf(Kind::Name, format!("&{index}"), node));
            });
        });
    }

    fn visit(&mut self, node: Node<'_>) {
        self.is_too_deep |= self.depth == DEPTH_MAX;
        if self.depth < DEPTH_MAX {
            self.depth += 1;
            (self.lower)(self, node);
            self.depth -= 1;
        }
    }

    fn visit_all<'t>(&mut self, nodes: impl IntoIterator<Item = Node<'t>>) {
        nodes.into_iter().for_each(|node| self.visit(node));
    }

    /// Replaces the first part of a name with dots, if that is an alias.
    fn resolve(&self, path: &str) -> String {
        let (first, rest) = path.split_at(path.find('.').unwrap_or(path.len()));
        format!("{}{rest}", self.aliases.get(first).map_or(first, |full| full))
    }

    /// Gives each call without a module its whole name, now that all functions are known.
    fn finish(self, language: Language) -> Facts<'s> {
        let Self { source, mut items, aliases, imports, types, .. } = self;
        let mut definitions = BTreeMap::<_, Vec<_>>::new();
        for (at, item) in items.iter().enumerate() {
            if matches!(item.kind, Kind::Function | Kind::Constant) {
                definitions.entry(item.name.clone()).or_default().push(at);
            }
        }
        for call in items.iter_mut().filter(|it| it.kind == Kind::Call && !it.name.contains('.')) {
            let name = &*call.name;
            let provides = |(module, names): &&(&str, &[&str])| {
                names.contains(&name) && imports.iter().any(|it| it == module)
            };
            call.name = match (aliases.get(name), EXPORTS.iter().find(provides)) {
                _ if definitions.contains_key(name) => continue,
                (Some(full), _) => full.clone().into(),
                (None, Some((module, _))) => format!("{module}.{name}").into(),
                (None, None) if language == Language::Rust => continue,
                (None, None) => format!("erlang.{name}").into(),
            };
        }
        let mut facts =
            Facts { language, source, items, definitions, calls: BTreeMap::new(), types };
        let mut calls = BTreeMap::<String, Vec<_>>::new();
        for call in facts.root().all() {
            if let Some(name) = call.own_name().filter(|name| facts.definitions.contains_key(*name))
            {
                calls.entry(name.to_owned()).or_default().push(call.at);
            }
        }
        facts.calls = calls;
        facts
    }
}
