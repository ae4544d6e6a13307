//! Parses the block of `#[worker]` and `#[workflow]`.
//!
//! An invalid option or method is reported and left out. The rest is still generated, so that the
//! compiler reports few follow-up errors.

mod body;
mod cron;
pub(crate) mod handler;
pub(crate) mod options;
#[cfg(test)]
mod tests;
mod worker;
mod workflow;

use proc_macro2::TokenStream;
use quote::{ToTokens, format_ident, quote};
use strsim::levenshtein;
use syn::{Error, Ident, ImplItem, ImplItemFn, ItemImpl, Meta, Type, Visibility, ext::IdentExt};

use self::{handler::Handler, options::Options};
use crate::server::{Errors, most_visible};

/// An attribute's name, and its options separated by spaces.
pub(crate) type Grammar = (&'static str, &'static str);

/// What distinguishes the two macros.
pub(crate) struct Macro {
    attribute: Grammar,
    roles: &'static [Grammar],
    generate: fn(&Block, &mut Errors) -> TokenStream,
}

pub(crate) const WORKER: Macro = Macro {
    attribute: ("worker", "name queue at_once crate"),
    roles: &[
        (
            "job",
            "name queue tries timeout backoff priority tag encrypted limit rate per unique \
             unique_within unique_states replace outlive_lease",
        ),
        (
            "cron",
            "zone missed skip_unfinished outlive_lease name queue tries timeout backoff priority \
             tag limit rate unique unique_within unique_states",
        ),
    ],
    generate: worker::generate,
};

pub(crate) const WORKFLOW: Macro = Macro {
    attribute: (
        "workflow",
        "name version pin signals queue at_once priority tag encrypted limit rate per crate",
    ),
    roles: &[
        ("run", ""),
        ("step", "name tries timeout backoff undo pivot strict"),
        ("undo", "name tries timeout backoff by_key"),
    ],
    generate: workflow::generate,
};

/// A parsed block.
struct Block {
    options: Options,
    /// The path of `purlin-work`.
    krate: TokenStream,
    ty: Type,
    name: Ident,
    handlers: Vec<Handler>,
    /// The block as the user wrote it.
    source: String,
}

impl Block {
    /// Returns the `name` option, or the type's name in snake case.
    fn stored_name(&self) -> String {
        self.options.text("name").unwrap_or_else(|| snake_case(&self.name.unraw().to_string()))
    }

    fn generated_name(&self, suffix: &str) -> Ident {
        format_ident!("{}{suffix}", self.name)
    }

    fn visibility(&self) -> Visibility {
        most_visible(self.handlers.iter().map(|handler| &handler.visibility))
    }

    fn role(&self, role: &'static str) -> impl Iterator<Item = &Handler> {
        self.handlers.iter().filter(move |handler| handler.role == role)
    }
}

impl Errors {
    pub(crate) fn add(&mut self, at: impl ToTokens, message: impl std::fmt::Display) {
        self.record::<()>(Err(Error::new_spanned(at, message)));
    }
}

pub(crate) fn expand(which: &Macro, options: TokenStream, input: TokenStream) -> TokenStream {
    let (mut item, name) = match read_impl(which.attribute.0, input.clone()) {
        Ok(read) => read,
        Err(error) => return error.to_compile_error(),
    };
    let mut errors = Errors(None);
    let options = Options::read(which.attribute, options, &mut errors);
    let krate = errors.record(options.krate()).flatten().unwrap_or_else(|| quote!(::purlin::work));
    let block = Block {
        handlers: read_handlers(which, &krate, &mut item, &mut errors),
        krate,
        ty: (*item.self_ty).clone(),
        source: input.to_string(),
        options,
        name,
    };
    let generated = (which.generate)(&block, &mut errors);
    let errors = errors.0.map(Error::into_compile_error);
    quote!(#errors #item #generated)
}

pub(crate) fn read_impl(word: &str, input: TokenStream) -> syn::Result<(ItemImpl, Ident)> {
    let message = format!("`#[{word}]` needs an `impl Type` block without a trait or generics");
    let item: ItemImpl = match syn::parse2(input)? {
        syn::Item::Impl(item) => item,
        _ => return Err(Error::new(proc_macro2::Span::call_site(), message)),
    };
    if let Type::Path(path) = &*item.self_ty
        && let Some(last) = path.path.segments.last()
        && item.trait_.is_none()
        && item.generics.params.is_empty()
    {
        let name = last.ident.clone();
        return Ok((item, name));
    }
    Err(Error::new_spanned(&item.self_ty, message))
}

/// Reads the marked methods, and those that a step names as its undo.
fn read_handlers(
    which: &Macro,
    krate: &TokenStream,
    item: &mut ItemImpl,
    errors: &mut Errors,
) -> Vec<Handler> {
    let mut methods = Vec::new();
    for member in &mut item.items {
        if let ImplItem::Fn(method) = member {
            methods.push((take_role(which.roles, method, errors), method));
        }
    }
    let undos: Vec<Ident> =
        methods.iter().filter_map(|(role, _)| role.as_ref()?.1.undo().cloned()).collect();
    for undo in &undos {
        match methods.iter_mut().find(|(_, method)| method.sig.ident == *undo) {
            Some((role @ None, _)) => *role = Some(("undo", Options::default())),
            Some((Some(("undo", _)), _)) => {}
            Some((Some((role, _)), _)) => {
                errors.add(undo, format!("`{undo}` is a `#[{role}]`, so it cannot be an undo"));
            }
            None => {
                let names = methods.iter().map(|(_, method)| method.sig.ident.to_string());
                let hint = suggest(&undo.to_string(), &names.collect::<Vec<_>>());
                errors.add(undo, format!("this block has no method `{undo}`{hint}"));
            }
        }
    }
    let is_step = |role: &Option<(&str, Options)>| matches!(role, Some(("step", _)));
    let steps = methods.iter().filter(|(role, _)| is_step(role));
    let steps: Vec<Ident> = steps.map(|(_, method)| method.sig.ident.clone()).collect();
    let read = |(role, method): (Option<_>, &mut ImplItemFn)| {
        let (role, options) = role?;
        match role {
            "run" => body::inspect_run(method, &steps, errors),
            _ => body::keep_sources(method, krate),
        }
        errors.record(Handler::read(role, options, method, &item.self_ty))
    };
    methods.into_iter().filter_map(read).collect()
}

/// Removes the attribute that marks `method`, and returns its name and options.
pub(crate) fn take_role(
    roles: &[Grammar],
    method: &mut ImplItemFn,
    errors: &mut Errors,
) -> Option<(&'static str, Options)> {
    let (name, mut found) = (&method.sig.ident, None);
    method.attrs.retain(|attr| {
        let word = attr.path().get_ident().map(Ident::to_string).unwrap_or_default();
        let Some(&grammar) = roles.iter().find(|(role, _)| levenshtein(&word, role) <= 1) else {
            return true;
        };
        let role = grammar.0;
        if word != role {
            errors.add(attr, format!("unknown attribute `#[{word}]`; did you mean `#[{role}]`?"));
        }
        let options = match &attr.meta {
            Meta::Path(_) => Options::default(),
            Meta::List(list) => Options::read(grammar, list.tokens.clone(), errors),
            Meta::NameValue(_) => {
                errors.add(attr, format!("write the options in parentheses: `#[{role}(..)]`"));
                Options::default()
            }
        };
        if let Some((first, _)) = found.replace((role, options)) {
            errors.add(attr, format!("`{name}` is marked `#[{first}]` and `#[{role}]`; keep one"));
        }
        false
    });
    found
}

/// Reports each handler whose stored name is taken.
fn check_distinct<'a>(names: impl Iterator<Item = (&'a Handler, String)>, errors: &mut Errors) {
    let mut seen: Vec<(&Ident, String)> = Vec::new();
    for (Handler { name, .. }, stored) in names {
        // Methods with the same name are either under different `cfg`s or a compiler error.
        if let Some((first, _)) = seen.iter().find(|seen| seen.0 != name && seen.1 == stored) {
            errors.add(name, format!("`{name}` and `{first}` are both stored as {stored:?}"));
        }
        seen.push((name, stored));
    }
}

/// Returns the end of a message about an unknown `word`: the nearest match, or all candidates.
pub(crate) fn suggest(word: &str, candidates: &[String]) -> String {
    match candidates.iter().min_by_key(|candidate| levenshtein(word, candidate)) {
        Some(nearest) if levenshtein(word, nearest) <= 2 => format!("; did you mean `{nearest}`?"),
        Some(_) => format!("; expected one of {}", candidates.join(", ")),
        None => String::new(),
    }
}

pub(crate) fn snake_case(name: &str) -> String {
    let (mut snake, mut follows_lowercase) = (String::new(), false);
    for letter in name.chars() {
        if letter.is_uppercase() && follows_lowercase {
            snake.push('_');
        }
        follows_lowercase = letter.is_lowercase() || letter.is_numeric();
        snake.extend(letter.to_lowercase());
    }
    snake
}
