//! Walks the public paths of the crates, and states the facts on which a program can depend.

use std::collections::{BTreeMap, BTreeSet};

use rustdoc_types::{
    Attribute, Crate, Id, Impl, Item, ItemEnum, Struct, StructKind, Type, VariantKind,
};

use super::{
    Facts,
    render::{Render, joined},
};

/// The JSON of each crate, by its name.
pub(super) type Crates = BTreeMap<String, Crate>;

/// The traits that the compiler implements and that a program can require.
const AUTOMATIC: [&str; 5] = ["Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"];

/// What a listing is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Leaves out hidden items, and lists the members of a type under only one of its paths.
    Record,
    /// Lists everything under every path.
    Check,
}

pub(super) fn of(crates: &Crates, purpose: Purpose) -> Facts {
    let mut walk =
        Walk { crates, purpose, facts: Facts::new(), listed: BTreeSet::new(), open: Vec::new() };
    for (name, of) in crates {
        walk.item(name, Found { of, item: &of.index[&of.root] });
    }
    walk.facts
}

/// An item and the crate that defines it.
#[derive(Clone, Copy)]
struct Found<'a> {
    of: &'a Crate,
    item: &'a Item,
}

impl<'a> Found<'a> {
    fn name(self) -> &'a str {
        match &self.item.inner {
            ItemEnum::Use(import) => &import.name,
            _ => self.item.name.as_deref().unwrap_or_default(),
        }
    }

    fn each(self, ids: impl IntoIterator<Item = &'a Id>) -> impl Iterator<Item = Self> {
        ids.into_iter().filter_map(move |id| Some(Self { item: self.of.index.get(id)?, ..self }))
    }

    fn is_hidden(self) -> bool {
        self.item
            .attrs
            .iter()
            .any(|it| matches!(it, Attribute::Other(it) if it == "#[doc(hidden)]"))
    }

    fn is_exhaustive(self) -> bool {
        !self.item.attrs.contains(&Attribute::NonExhaustive)
    }

    fn address(self) -> *const Item {
        self.item
    }
}

struct Walk<'a> {
    crates: &'a Crates,
    purpose: Purpose,
    facts: Facts,
    /// The types and traits whose members are listed.
    listed: BTreeSet<*const Item>,
    /// The modules that contain the present item. A module can re-export one of them.
    open: Vec<*const Item>,
}

impl<'a> Walk<'a> {
    fn shows(&self, found: Found<'_>) -> bool {
        self.purpose == Purpose::Check || !found.is_hidden()
    }

    fn state(&mut self, path: &str, facts: impl IntoIterator<Item = String>) {
        self.facts.entry(path.to_owned()).or_default().extend(facts);
    }

    /// Finds the item `id` of the crate `of`, also if another crate of the workspace defines it.
    fn resolve(&self, of: &'a Crate, id: Id) -> Option<Found<'a>> {
        if let Some(item) = of.index.get(&id).filter(|item| item.crate_id == 0) {
            return Some(Found { of, item });
        }
        let named = of.paths.get(&id)?;
        let of = self.crates.get(named.path.first()?)?;
        let mut own = of.paths.iter().filter(|(_, it)| it.crate_id == 0 && it.kind == named.kind);
        let (id, _) = own.find(|(_, it)| it.path == named.path)?;
        Some(Found { of, item: of.index.get(id)? })
    }

    fn item(&mut self, path: &str, found: Found<'a>) {
        if !self.shows(found) {
            return;
        }
        match &found.item.inner {
            ItemEnum::Module(_) => {
                self.state(path, ["mod".to_owned()]);
                self.module(path, found, &BTreeSet::new());
            }
            ItemEnum::Use(import) => match import.id.and_then(|id| self.resolve(found.of, id)) {
                // A crate of the workspace has its own paths.
                Some(target) if target.item.id == target.of.root => {
                    self.state(path, [format!("= {}", target.name())])
                }
                Some(target) => self.item(path, target),
                None => self.state(path, ["foreign".to_owned()]),
            },
            _ => {
                self.state(path, declaration(found, ""));
                if self.listed.insert(found.address()) || self.purpose == Purpose::Check {
                    let members = self.members(found);
                    self.state(path, members);
                }
            }
        }
    }

    /// Lists the items of a module, except those that `shadowed` names.
    fn module(&mut self, path: &str, module: Found<'a>, shadowed: &BTreeSet<&'a str>) {
        let ItemEnum::Module(inner) = &module.item.inner else { return };
        if self.open.contains(&module.address()) {
            return;
        }
        self.open.push(module.address());
        let is_glob = |it: &Found<'_>| matches!(&it.item.inner, ItemEnum::Use(it) if it.is_glob);
        let (globs, named): (Vec<_>, Vec<_>) = module.each(&inner.items).partition(is_glob);
        for found in named.iter().filter(|it| !shadowed.contains(it.name())) {
            self.item(&format!("{path}::{}", found.name()), *found);
        }
        let shadowed = shadowed.iter().copied().chain(named.iter().map(|it| it.name())).collect();
        for glob in globs {
            if let ItemEnum::Use(import) = &glob.item.inner
                && let Some(source) = import.id.and_then(|id| self.resolve(glob.of, id))
                && self.shows(glob)
            {
                self.module(path, source, &shadowed);
            }
        }
        self.open.pop();
    }

    /// States the fields, variants, methods and implemented traits of a type, or the items of a trait.
    fn members(&self, found: Found<'a>) -> Vec<String> {
        let (mut facts, impls) = match &found.item.inner {
            ItemEnum::Struct(it) => (self.fields(found, it), &it.impls),
            ItemEnum::Enum(it) => {
                let mut facts = self.declarations(found.each(&it.variants));
                let names = found.each(&it.variants).map(|it| it.name().to_owned());
                facts.extend(
                    found.is_exhaustive().then(|| format!("only [{}]", joined(names, ", "))),
                );
                (facts, &it.impls)
            }
            ItemEnum::Trait(it) => {
                let required = found.each(&it.items).filter(|it| is_required(it.item));
                let required = BTreeSet::from_iter(required.map(|it| it.name().to_owned()));
                let mut facts = self.declarations(found.each(&it.items));
                facts.push(format!("requires [{}]", joined(required.into_iter(), ", ")));
                facts.extend(it.is_dyn_compatible.then(|| "dyn".to_owned()));
                (facts, &it.implementations)
            }
            ItemEnum::TypeAlias(alias) => {
                let mut facts = vec![format!("= {}", Render(found.of).of(&alias.type_))];
                if let (Type::ResolvedPath(path), Purpose::Check) = (&alias.type_, self.purpose) {
                    facts.extend(
                        self.resolve(found.of, path.id).into_iter().flat_map(|it| self.members(it)),
                    );
                }
                return facts;
            }
            _ => return Vec::new(),
        };
        for block in found.each(impls).filter(|it| self.shows(*it)) {
            if let ItemEnum::Impl(inner) = &block.item.inner {
                facts.extend(self.implemented(found, block, inner));
            }
        }
        facts
    }

    fn declarations(&self, members: impl Iterator<Item = Found<'a>>) -> Vec<String> {
        members.filter(|it| self.shows(*it)).filter_map(|it| declaration(it, it.name())).collect()
    }

    fn fields(&self, found: Found<'a>, of: &'a Struct) -> Vec<String> {
        let (ids, are_all_public): (Vec<&Id>, _) = match &of.kind {
            StructKind::Unit => (Vec::new(), true),
            StructKind::Tuple(ids) => (ids.iter().flatten().collect(), !ids.contains(&None)),
            StructKind::Plain { fields, has_stripped_fields } => {
                (fields.iter().collect(), !has_stripped_fields)
            }
        };
        let mut facts = self.declarations(found.each(ids.clone()));
        // A program can construct such a struct, so a further field would break it.
        facts.extend(
            (are_all_public && found.is_exhaustive()).then(|| format!("only {} fields", ids.len())),
        );
        facts
    }

    fn implemented(&self, owner: Found<'a>, block: Found<'a>, inner: &'a Impl) -> Vec<String> {
        let render = Render(block.of);
        let (generics, target) = (render.generics(&inner.generics), render.of(&inner.for_));
        let scope = match generics.is_empty() && target == owner.name() {
            true => String::new(),
            false => format!(" for{generics} {target}"),
        };
        let Some(of_trait) = &inner.trait_ else {
            return self
                .declarations(block.each(&inner.items))
                .into_iter()
                .map(|it| it + &scope)
                .collect();
        };
        let name = render.path(of_trait);
        let is_own_trait = matches!(owner.item.inner, ItemEnum::Trait(_));
        // A type of the workspace lists its own traits.
        let is_listed_elsewhere = is_own_trait
            && matches!(&inner.for_, Type::ResolvedPath(it) if self.resolve(block.of, it.id).is_some());
        let is_irrelevant =
            name == "StructuralPartialEq" || (inner.is_synthetic && !AUTOMATIC.contains(&&*name));
        if inner.blanket_impl.is_some() || inner.is_negative || is_listed_elsewhere || is_irrelevant
        {
            return Vec::new();
        }
        let types = block.each(&inner.items).filter_map(|it| match &it.item.inner {
            ItemEnum::AssocType { type_: Some(of), .. } => {
                Some(format!(" {} = {}", it.name(), render.of(of)))
            }
            _ => None,
        });
        // The bounds of an automatic trait follow from private fields.
        let scope = if inner.is_synthetic { "" } else { &scope };
        vec![format!("impl {name}{scope}{}", joined(types, ","))]
    }
}

fn is_required(item: &Item) -> bool {
    match &item.inner {
        ItemEnum::Function(function) => !function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_none(),
        _ => true,
    }
}

/// States what an item is, without its members. `name` is empty if the path ends with it.
fn declaration(found: Found<'_>, name: &str) -> Option<String> {
    let render = Render(found.of);
    Some(match &found.item.inner {
        ItemEnum::Function(function) => render.function(name, function),
        // An alias can replace a struct.
        ItemEnum::Struct(it) => format!("type{}", render.generics(&it.generics)),
        ItemEnum::TypeAlias(it) => format!("type{}", render.generics(&it.generics)),
        ItemEnum::Enum(it) => format!("enum{}", render.generics(&it.generics)),
        ItemEnum::Trait(it) => {
            format!("trait{}{}", render.generics(&it.generics), render.bounded(&it.bounds))
        }
        ItemEnum::StructField(of) => format!(".{name}: {}", render.of(of)),
        ItemEnum::Constant { type_, .. } | ItemEnum::AssocConst { type_, .. } => {
            format!("const {name}: {}", render.of(type_))
        }
        ItemEnum::Static(it) => format!("static: {}", render.of(&it.type_)),
        ItemEnum::AssocType { bounds, .. } => format!("type {name}{}", render.bounded(bounds)),
        ItemEnum::Variant(variant) => {
            let fields: Vec<&Id> = match &variant.kind {
                VariantKind::Plain => Vec::new(),
                VariantKind::Tuple(ids) => ids.iter().flatten().collect(),
                VariantKind::Struct { fields, .. } => fields.iter().collect(),
            };
            let fields = found.each(fields).filter_map(|it| declaration(it, it.name()));
            format!("| {name} {}", joined(fields, ", ")).trim_end().to_owned()
        }
        ItemEnum::Macro(_) | ItemEnum::ProcMacro(_) => "macro".to_owned(),
        _ => return None,
    })
}
