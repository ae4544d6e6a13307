//! The facts of one file: a tree of calls and values that is the same for all languages.
//!
//! A call has its whole name with dots, such as `rpc.call` or `tokio.time.sleep`. A built-in function of the
//! BEAM is in `erlang`. A function of the same file has no module. A Rust method is `.name`, and its receiver
//! is the first argument. A pipe has become the first argument too.

use std::{borrow::Cow, collections::BTreeMap, ops::Range};

use crate::{languages::Language, types::Types};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Module,
    /// `use`, `import` or `-behaviour`, with the module's name.
    Use,
    /// Its children are `Parameters`, perhaps a guard, and the body.
    Function,
    Closure,
    Parameters,
    /// The definition of a module attribute, macro, `const` or `static`.
    Constant,
    /// A pattern and its value. With the name `each`, the pattern takes each element of the value.
    Bind,
    Call,
    Operator,
    /// A variable, or the use of a constant.
    Name,
    /// An atom, a module or a Rust path.
    Atom,
    Text,
    Number,
    List,
    Tuple,
    /// A key, which is its name, and a value.
    Pair,
    Field,
    /// A subject and the branches on it: `case`, `if`, `with`, `try` or `match`.
    Case,
    /// A pattern, perhaps a guard, and the body.
    Clause,
    Receive,
    /// The timeout of a `Receive`, and its body.
    After,
    Loop,
    Block,
    Other,
}

#[derive(Debug)]
pub(crate) struct Item<'s> {
    pub(crate) kind: Kind,
    pub(crate) name: Cow<'s, str>,
    pub(crate) parent: usize,
    /// The index after its last descendant.
    pub(crate) end: usize,
    pub(crate) bytes: Range<usize>,
}

/// The items are in the order of the source, each before its children. The first is the whole file.
#[derive(Debug)]
pub(crate) struct Facts<'s> {
    pub(crate) language: Language,
    pub(crate) source: &'s str,
    pub(crate) items: Vec<Item<'s>>,
    /// The functions and constants, by name.
    pub(crate) definitions: BTreeMap<Cow<'s, str>, Vec<usize>>,
    /// The calls of the file's own functions, by name.
    pub(crate) calls: BTreeMap<String, Vec<usize>>,
    pub(crate) types: Types,
}

/// One item of the facts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expr<'a> {
    pub(crate) facts: &'a Facts<'a>,
    pub(crate) at: usize,
}

impl PartialEq for Expr<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Facts<'_> {
    pub(crate) fn root(&self) -> Expr<'_> {
        Expr { facts: self, at: 0 }
    }
}

impl<'a> Expr<'a> {
    fn item(self) -> &'a Item<'a> {
        &self.facts.items[self.at]
    }

    pub(crate) fn other(self, at: usize) -> Self {
        Self { at, ..self }
    }

    pub(crate) fn kind(self) -> Kind {
        self.item().kind
    }

    pub(crate) fn name(self) -> &'a str {
        &self.item().name
    }

    /// The part of the name after the last dot.
    pub(crate) fn short_name(self) -> &'a str {
        self.name().rsplit('.').next().unwrap_or_default()
    }

    pub(crate) fn bytes(self) -> Range<usize> {
        self.item().bytes.clone()
    }

    pub(crate) fn text(self) -> &'a str {
        self.facts.source.get(self.bytes()).unwrap_or_default()
    }

    pub(crate) fn is_rust(self) -> bool {
        self.facts.language == Language::Rust
    }

    pub(crate) fn is(self, kind: Kind, names: &[&str]) -> bool {
        self.kind() == kind && names.contains(&self.name())
    }

    pub(crate) fn is_call(self, names: &[&str]) -> bool {
        self.is(Kind::Call, names)
    }

    /// Whether it calls a function whose name begins with one of `prefixes`.
    pub(crate) fn is_call_in(self, prefixes: &[&str]) -> bool {
        self.kind() == Kind::Call && prefixes.iter().any(|prefix| self.name().starts_with(prefix))
    }

    pub(crate) fn of(self, kind: Kind) -> Option<Self> {
        (self.kind() == kind).then_some(self)
    }

    pub(crate) fn children(self) -> impl Iterator<Item = Self> {
        let end = self.item().end;
        let within = move |at: usize| (at < end).then(|| self.other(at));
        std::iter::successors(within(self.at + 1), move |child| within(child.item().end))
    }

    pub(crate) fn child(self, index: usize) -> Option<Self> {
        self.children().nth(index)
    }

    pub(crate) fn last(self) -> Option<Self> {
        self.children().last()
    }

    /// This item and all below it.
    pub(crate) fn all(self) -> impl Iterator<Item = Self> {
        (self.at..self.item().end).map(move |at| self.other(at))
    }

    pub(crate) fn contains(self, other: Self) -> bool {
        (self.at..self.item().end).contains(&other.at)
    }

    pub(crate) fn has_atom(self, names: &[&str]) -> bool {
        self.all().any(|it| it.is(Kind::Atom, names))
    }

    pub(crate) fn has_call(self, names: &[&str]) -> bool {
        self.all().any(|it| it.is_call(names))
    }

    pub(crate) fn parent(self) -> Option<Self> {
        (self.at > 0).then(|| self.other(self.item().parent))
    }

    pub(crate) fn ancestors(self) -> impl Iterator<Item = Self> {
        std::iter::successors(self.parent(), |it| it.parent())
    }

    pub(crate) fn enclosing(self, kind: Kind) -> Option<Self> {
        self.ancestors().find(|it| it.kind() == kind)
    }

    /// The enclosing function, or else the file.
    pub(crate) fn scope(self) -> Self {
        self.enclosing(Kind::Function).unwrap_or_else(|| self.facts.root())
    }

    /// The enclosing module, or else the file.
    pub(crate) fn module(self) -> Self {
        self.enclosing(Kind::Module).unwrap_or_else(|| self.facts.root())
    }

    /// The first byte of the statement that contains this item.
    pub(crate) fn statement_start(self) -> usize {
        let is_inner = |it: &Self| {
            use Kind::{After, Block, Clause, Closure, Function, Module};
            it.at > 0 && !matches!(it.kind(), After | Block | Clause | Closure | Function | Module)
        };
        let statement = self.ancestors().take_while(is_inner).last().unwrap_or(self);
        // The first argument of a piped call begins before the call.
        statement.all().map(|it| it.bytes().start).min().unwrap_or_default()
    }

    /// The statements after the one that contains this item.
    pub(crate) fn later_statements(self) -> impl Iterator<Item = Self> {
        self.enclosing(Kind::Block)
            .into_iter()
            .flat_map(Self::children)
            .filter(move |it| it.at > self.at)
    }

    /// Whether its text has one of the lower-case `words`, in any letter case.
    pub(crate) fn mentions(self, words: &[&str]) -> bool {
        mentions(self.text(), words)
    }
}

/// Whether `text` has one of the lower-case `words`, in any letter case.
pub(crate) fn mentions(text: &str, words: &[&str]) -> bool {
    let text = text.to_ascii_lowercase();
    words.iter().any(|word| text.contains(word))
}

/// Whether one of the lower-case `words` is a whole part of `name`, which is in snake case or camel case.
pub(crate) fn has_word(name: &str, words: &[&str]) -> bool {
    words_of(name).iter().any(|part| words.contains(&&**part))
}

/// The parts of a name in snake case or camel case, in lower case.
pub(crate) fn words_of(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for letter in name.chars() {
        spaced.extend(letter.is_uppercase().then_some(' '));
        spaced.push(letter.to_ascii_lowercase());
    }
    let parts = spaced.split(|it: char| !it.is_alphanumeric());
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}
