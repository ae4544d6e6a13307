//! Parses and validates a `#[server]` block.

use std::collections::BTreeMap;

use proc_macro2::Span;
use syn::{
    Error, Ident, ImplItem, ItemImpl, LitStr, Path, Token, Type, Visibility,
    parse::{Parse, ParseStream},
    spanned::Spanned,
};

use crate::method::{Method, Role};

/// The options in `#[server(..)]`.
pub(crate) struct Options {
    pub(crate) krate: Path,
    pub(crate) local: bool,
    pub(crate) kind: Option<LitStr>,
    pub(crate) handle: Option<Ident>,
}

impl Parse for Options {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let default = syn::parse_str("::purlin::process").expect("the default crate path is valid");
        let mut options = Self { krate: default, local: false, kind: None, handle: None };
        while !input.is_empty() {
            if input.peek(Token![crate]) {
                input.parse::<Token![crate]>()?;
                input.parse::<Token![=]>()?;
                options.krate = input.parse::<LitStr>()?.parse()?;
            } else {
                let key: Ident = input.parse()?;
                match key.to_string().as_str() {
                    "local" => options.local = true,
                    "kind" => {
                        input.parse::<Token![=]>()?;
                        options.kind = Some(input.parse()?);
                    }
                    "handle" => {
                        input.parse::<Token![=]>()?;
                        options.handle = Some(input.parse::<LitStr>()?.parse()?);
                    }
                    other => {
                        return Err(Error::new(
                            key.span(),
                            format!(
                                "unknown option `{other}`; `#[server]` accepts `local`, \
                                 `kind = \"..\"`, `handle = \"..\"` and `crate = \"..\"`"
                            ),
                        ));
                    }
                }
            }
            if !input.is_empty() {
                input.parse::<Token![,]>()?;
            }
        }
        Ok(options)
    }
}

/// A parsed and validated `#[server]` block.
pub(crate) struct Server {
    pub(crate) options: Options,
    /// The block without our attributes.
    pub(crate) block: ItemImpl,
    pub(crate) ty: Type,
    pub(crate) name: Ident,
    pub(crate) methods: Vec<Method>,
    /// The visibility of the handle and the messages: that of the most visible call or cast.
    pub(crate) visibility: Visibility,
}

/// A block that failed validation, with its errors.
pub(crate) struct InvalidBlock {
    pub(crate) error: Error,
    pub(crate) block: ItemImpl,
    /// Whether the block's type is valid for a server. If so, the block is still emitted, so that
    /// the compiler reports no follow-up errors.
    pub(crate) could_be_server: bool,
}

/// Method names reserved by the generated handle.
const HANDLE_METHODS: [&str; 6] = ["spawn", "spawn_with", "within", "address", "pid", "clone"];

impl Server {
    pub(crate) fn read(options: Options, mut block: ItemImpl) -> Result<Self, Box<InvalidBlock>> {
        let name = match block_name(&block) {
            Ok(name) => name,
            Err(error) => {
                return Err(Box::new(InvalidBlock { error, block, could_be_server: false }));
            }
        };
        let mut errors = Errors(None);
        let has_init_attribute = has_init_attribute(&block);
        let mut methods = Vec::new();
        for item in &mut block.items {
            if let ImplItem::Fn(method) = item {
                let read = Method::take(method, options.local);
                methods.extend(errors.record(read).flatten());
            }
        }
        errors.record(check_method_set(&block, &methods, has_init_attribute));
        if let Some(error) = errors.0 {
            return Err(Box::new(InvalidBlock { error, block, could_be_server: true }));
        }
        let messages = methods.iter().filter(|method| method.role.is_message());
        let visibility = most_visible(messages.map(|method| &method.visibility));
        Ok(Self { options, ty: (*block.self_ty).clone(), block, name, methods, visibility })
    }

    pub(crate) fn role(&self, role: Role) -> impl Iterator<Item = &Method> {
        self.methods.iter().filter(move |method| method.role.is(&role))
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = &Method> {
        self.methods.iter().filter(|method| method.role.is_message())
    }

    pub(crate) fn kind(&self) -> String {
        self.options.kind.as_ref().map_or_else(|| self.name.to_string(), LitStr::value)
    }
}

/// Collects all errors of a block, so that they are reported together.
pub(crate) struct Errors(pub(crate) Option<Error>);

impl Errors {
    pub(crate) fn record<T>(&mut self, result: syn::Result<T>) -> Option<T> {
        match (result, &mut self.0) {
            (Ok(value), _) => Some(value),
            (Err(error), Some(errors)) => {
                errors.combine(error);
                None
            }
            (Err(error), none) => {
                *none = Some(error);
                None
            }
        }
    }
}

fn block_name(block: &ItemImpl) -> syn::Result<Ident> {
    if let Some((path, _)) = &block.trait_ {
        let message = "`#[server]` needs an inherent `impl Type` block, not a trait implementation";
        return Err(Error::new(path.span(), message));
    }
    if !block.generics.params.is_empty() {
        let message = "a server cannot be generic: its messages need one name on the wire; \
                       put `#[server]` on a struct with the parameters filled in";
        return Err(Error::new(block.generics.span(), message));
    }
    let Type::Path(path) = &*block.self_ty else {
        return Err(Error::new(
            block.self_ty.span(),
            "`#[server]` needs a struct or enum that this crate defines",
        ));
    };
    let last = path.path.segments.last().expect("a path has a segment");
    if !last.arguments.is_none() {
        let message = "a server cannot have type parameters: its messages need one name on the wire; \
                       put `#[server]` on a struct that wraps the type";
        return Err(Error::new(last.arguments.span(), message));
    }
    Ok(last.ident.clone())
}

fn check_method_set(
    block: &ItemImpl,
    methods: &[Method],
    has_init_attribute: bool,
) -> syn::Result<()> {
    let mut errors = Errors(None);
    for role in [Role::Init, Role::Info, Role::Terminate, Role::Summary] {
        let mut of_role = methods.iter().filter(|method| method.role.is(&role));
        let first = of_role.next();
        if let Some(second) = of_role.next() {
            let word = role.word();
            let first = &first.expect("a second method implies a first").name;
            errors.record::<()>(Err(Error::new(
                second.name.span(),
                format!(
                    "`{}` is a second `#[{word}]`; `{first}` already has that role",
                    second.name
                ),
            )));
        } else if first.is_none() && matches!(role, Role::Init) && !has_init_attribute {
            let message = "a server needs a method marked `#[init]` that creates the state";
            errors.record::<()>(Err(Error::new(block.self_ty.span(), message)));
        }
    }
    let mut messages: BTreeMap<String, &Ident> = BTreeMap::new();
    for method in methods.iter().filter(|method| method.role.is_message()) {
        let name = &method.name;
        if HANDLE_METHODS.contains(&name.to_string().as_str()) {
            errors.record::<()>(Err(Error::new(
                name.span(),
                format!("`{name}` is reserved by the generated handle; rename the method"),
            )));
        }
        if let Some(other) = messages.insert(method.camel(), name) {
            errors.record::<()>(Err(Error::new(
                name.span(),
                format!(
                    "`{name}` and `{other}` would both become the message `{}`; rename one",
                    method.camel()
                ),
            )));
        }
    }
    errors.0.map_or(Ok(()), Err)
}

/// Whether any method is marked `#[init]`, valid or not. An invalid one must not also be reported
/// as missing.
fn has_init_attribute(block: &ItemImpl) -> bool {
    block.items.iter().any(|item| match item {
        ImplItem::Fn(method) => method.attrs.iter().any(|attr| attr.path().is_ident("init")),
        _ => false,
    })
}

pub(crate) fn most_visible<'a>(visibilities: impl Iterator<Item = &'a Visibility>) -> Visibility {
    let rank = |visibility: &Visibility| match visibility {
        Visibility::Public(_) => 2,
        Visibility::Restricted(_) => 1,
        Visibility::Inherited => 0,
    };
    visibilities.max_by_key(|visibility| rank(visibility)).cloned().unwrap_or(Visibility::Inherited)
}

/// The span of the macro invocation, for generated names that belong to the whole block.
pub(crate) fn call_site() -> Span {
    Span::call_site()
}

#[cfg(test)]
mod tests;
