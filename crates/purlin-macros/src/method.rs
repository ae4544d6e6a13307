//! Parses and validates one method of a server: its role, arguments and return type.

use std::time::Duration;

use proc_macro2::Ident;
use syn::{
    Attribute, Error, FnArg, ImplItemFn, LitStr, Pat, PathArguments, ReceiverKind, ReturnType,
    Safety, Type, Visibility,
    spanned::Spanned,
    visit_mut::{self, VisitMut},
};

use crate::call_options::CallOptions;

/// The role that a method's attribute assigns to it.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    Init,
    Call(CallOptions),
    Cast,
    Timer(Option<Duration>),
    Info,
    Terminate,
    Summary,
}

const ROLE_ATTRIBUTES: [&str; 7] =
    ["init", "call", "cast", "timer", "info", "terminate", "summary"];

/// Names from similar libraries that a newcomer may try, each with the attribute to suggest.
const ATTRIBUTE_SYNONYMS: [(&str, &str); 10] = [
    ("handle", "call"),
    ("handler", "call"),
    ("message", "call"),
    ("handle_call", "call"),
    ("handle_cast", "cast"),
    ("handle_info", "info"),
    ("tell", "cast"),
    ("ask", "call"),
    ("new", "init"),
    ("stop", "terminate"),
];

impl Role {
    pub(crate) fn word(&self) -> &'static str {
        match self {
            Self::Init => "init",
            Self::Call(_) => "call",
            Self::Cast => "cast",
            Self::Timer(_) => "timer",
            Self::Info => "info",
            Self::Terminate => "terminate",
            Self::Summary => "summary",
        }
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        self.word() == other.word()
    }

    pub(crate) fn is_message(&self) -> bool {
        matches!(self, Self::Call(_) | Self::Cast)
    }
}

/// One argument, in the order the method takes them.
pub(crate) enum Arg {
    /// Filled from the message.
    Value { name: Ident, ty: Box<Type> },
    /// The process's context.
    Context,
    /// The callback's input: the `Info` or the exit reason.
    CallbackInput,
}

/// A method with a role.
pub(crate) struct Method {
    pub(crate) role: Role,
    pub(crate) name: Ident,
    pub(crate) visibility: Visibility,
    pub(crate) is_async: bool,
    pub(crate) args: Vec<Arg>,
    /// The return type as written, which may mention `Self`. `None` for `()`.
    pub(crate) output: Option<Type>,
    pub(crate) docs: Vec<Attribute>,
    pub(crate) cfgs: Vec<Attribute>,
}

impl Method {
    /// Reads a method's role and removes our attribute from it; `None` if it has no role.
    pub(crate) fn take(method: &mut ImplItemFn, local: bool) -> syn::Result<Option<Self>> {
        let Some(role) = take_role(method)? else { return Ok(None) };
        let signature = &method.sig;
        let name = signature.ident.clone();
        let refuse = |span, why: &str| Err(Error::new(span, format!("`{name}` {why}")));
        if let Some(generic) = signature.generics.params.first() {
            return refuse(
                generic.span(),
                "is generic; a message has one type, so name the types it takes",
            );
        }
        if let Safety::Unsafe(unsafety) = &signature.safety {
            return refuse(
                unsafety.span(),
                "is unsafe; a generated handle cannot uphold its safety conditions",
            );
        }
        if let Some(constness) = &signature.constness {
            return refuse(constness.span(), "is const; a server's methods run in its process");
        }
        if let Some(variadic) = &signature.variadic {
            return refuse(variadic.span(), "takes a variable number of arguments");
        }
        if let Some(asyncness) = &signature.asyncness
            && matches!(role, Role::Summary)
        {
            return refuse(asyncness.span(), "is async; a summary must be synchronous");
        }
        check_receiver(&role, method)?;
        let args = read_args(&role, method, local)?;
        let output = read_output(&role, method, local)?;
        let only = |word: &str| {
            method.attrs.iter().filter(|attr| attr.path().is_ident(word)).cloned().collect()
        };
        Ok(Some(Self {
            visibility: method.vis.clone(),
            is_async: signature.asyncness.is_some(),
            docs: only("doc"),
            cfgs: only("cfg"),
            role,
            name,
            args,
            output,
        }))
    }

    /// Returns the method's name in upper camel case, the suffix of its message type's name.
    pub(crate) fn camel(&self) -> String {
        let mut camel = String::new();
        let name = self.name.to_string();
        for part in name.trim_start_matches("r#").split('_').filter(|part| !part.is_empty()) {
            let mut letters = part.chars();
            camel.extend(letters.next().into_iter().flat_map(char::to_uppercase));
            camel.push_str(letters.as_str());
        }
        camel
    }

    /// Returns the arguments that become fields of the message.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&Ident, &Type)> {
        self.args.iter().filter_map(|arg| match arg {
            Arg::Value { name, ty } => Some((name, &**ty)),
            Arg::Context | Arg::CallbackInput => None,
        })
    }
}

fn take_role(method: &mut ImplItemFn) -> syn::Result<Option<Role>> {
    let name = method.sig.ident.clone();
    let mut found: Option<(Role, &'static str)> = None;
    let mut kept = Vec::new();
    let mut invalid: Option<Error> = None;
    for attr in std::mem::take(&mut method.attrs) {
        let word = attr.path().get_ident().map(Ident::to_string).unwrap_or_default();
        let Some(&ours) = ROLE_ATTRIBUTES.iter().find(|&&ours| ours == word) else {
            match suggestion(&word) {
                // Report and remove a likely typo. The compiler would only say that the attribute
                // is unknown.
                Some(suggestion) => {
                    invalid.get_or_insert_with(|| {
                        Error::new(
                            attr.span(),
                            format!(
                                "unknown attribute `#[{word}]` on `{name}`; did you mean \
                             `#[{suggestion}]`? The attributes are init, call, cast, timer, info, \
                             terminate and summary"
                            ),
                        )
                    });
                }
                None => kept.push(attr),
            }
            continue;
        };
        if let Some((_, first)) = found {
            invalid.get_or_insert_with(|| {
                Error::new(
                    attr.span(),
                    format!(
                        "`{name}` is marked `#[{first}]` and `#[{ours}]`; it can have one role"
                    ),
                )
            });
            continue;
        }
        match read_role(ours, &attr, &name) {
            Ok(role) => found = Some((role, ours)),
            Err(error) => {
                invalid.get_or_insert(error);
            }
        }
    }
    method.attrs = kept;
    match invalid {
        Some(error) => Err(error),
        None => Ok(found.map(|(role, _)| role)),
    }
}

fn read_role(word: &str, attr: &Attribute, name: &Ident) -> syn::Result<Role> {
    let role = match word {
        "init" => Role::Init,
        "call" => return CallOptions::read(attr, name).map(Role::Call),
        "cast" => Role::Cast,
        "info" => Role::Info,
        "terminate" => Role::Terminate,
        "summary" => Role::Summary,
        _ => return read_timer(attr, name).map(Role::Timer),
    };
    if matches!(attr.meta, syn::Meta::Path(_)) {
        Ok(role)
    } else {
        Err(Error::new(attr.span(), format!("`#[{word}]` on `{name}` takes no options")))
    }
}

fn read_timer(attr: &Attribute, name: &Ident) -> syn::Result<Option<Duration>> {
    if matches!(attr.meta, syn::Meta::Path(_)) {
        return Ok(None);
    }
    let mut every = None;
    attr.parse_nested_meta(|meta| {
        if !meta.path.is_ident("every") {
            return Err(meta.error(format!(
                "the timer `{name}` has an unknown option; expected `every = \"30s\"`"
            )));
        }
        let text: LitStr = meta.value()?.parse()?;
        every = Some(parse_duration(&text.value()).ok_or_else(|| {
            Error::new(
                text.span(),
                format!(
                    "{:?} of the timer `{name}` is not a duration above zero; write it like \
                     \"250ms\", \"30s\", \"5m\" or \"1h\"",
                    text.value()
                ),
            )
        })?);
        Ok(())
    })?;
    Ok(every)
}

/// Parses a duration above zero.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    crate::duration::parse_duration(text)
        .filter(|it| !it.is_zero() && u64::try_from(it.as_millis()).is_ok())
}

/// Suggests the attribute that `word` is probably a typo or synonym of.
fn suggestion(word: &str) -> Option<&'static str> {
    // Built-in attributes are never typos, even if they resemble ours.
    if word.is_empty() || ["cold", "test", "cfg", "doc", "inline"].contains(&word) {
        return None;
    }
    if let Some((_, ours)) = ATTRIBUTE_SYNONYMS.iter().find(|(other, _)| *other == word) {
        return Some(ours);
    }
    ROLE_ATTRIBUTES.into_iter().find(|ours| strsim::levenshtein(word, ours) <= 1 + ours.len() / 6)
}

fn check_receiver(role: &Role, method: &ImplItemFn) -> syn::Result<()> {
    let name = &method.sig.ident;
    let word = role.word();
    match (role, method.sig.receiver()) {
        (Role::Init, None) => Ok(()),
        (Role::Init, Some(receiver)) => Err(Error::new(
            receiver.span(),
            format!("`{name}` creates the state, so it cannot take `self`"),
        )),
        (_, None) => Err(Error::new(
            name.span(),
            format!(
                "`{name}` has no `self`; a `#[{word}]` works on the state, take `&mut self` or \
                 `&self`"
            ),
        )),
        (_, Some(receiver)) if !matches!(receiver.kind, ReceiverKind::Reference(..)) => {
            Err(Error::new(
                receiver.span(),
                format!(
                    "`{name}` takes `self` by value; a `#[{word}]` takes `&mut self` or `&self`"
                ),
            ))
        }
        (Role::Summary, Some(receiver))
            if matches!(receiver.kind, ReceiverKind::Reference(_, _, Some(_))) =>
        {
            Err(Error::new(
                receiver.span(),
                format!("`{name}` takes `&mut self`; a summary only reads the state, take `&self`"),
            ))
        }
        _ => Ok(()),
    }
}

fn read_args(role: &Role, method: &ImplItemFn, local: bool) -> syn::Result<Vec<Arg>> {
    let name = &method.sig.ident;
    let mut args = Vec::new();
    let mut has_context = false;
    let mut has_input = false;
    for arg in &method.sig.inputs {
        let FnArg::Typed(arg) = arg else { continue };
        if is_context(&arg.ty) {
            if matches!(role, Role::Summary) {
                return Err(Error::new(
                    arg.span(),
                    format!("`{name}` is a summary and cannot take the context"),
                ));
            }
            if std::mem::replace(&mut has_context, true) {
                return Err(Error::new(arg.span(), format!("`{name}` takes the context twice")));
            }
            args.push(Arg::Context);
            continue;
        }
        match role {
            Role::Init | Role::Call(_) | Role::Cast => {
                args.push(read_value(role, name, arg, local)?);
            }
            Role::Info | Role::Terminate => {
                if std::mem::replace(&mut has_input, true) {
                    return Err(Error::new(arg.span(), callback_signature_error(role, name)));
                }
                let invalid = match role {
                    Role::Terminate => !matches!(&*arg.ty, Type::Reference(_)),
                    _ => matches!(&*arg.ty, Type::Reference(_)),
                };
                if invalid {
                    return Err(Error::new(arg.ty.span(), callback_signature_error(role, name)));
                }
                args.push(Arg::CallbackInput);
            }
            Role::Timer(_) | Role::Summary => {
                let word = role.word();
                return Err(Error::new(
                    arg.span(),
                    format!(
                        "`{name}` is a {word} and cannot take the argument `{}`",
                        quote::quote!(#arg)
                    ),
                ));
            }
        }
    }
    if matches!(role, Role::Info) && !has_input {
        return Err(Error::new(name.span(), callback_signature_error(role, name)));
    }
    Ok(args)
}

fn callback_signature_error(role: &Role, name: &Ident) -> String {
    match role {
        Role::Terminate => {
            format!("`{name}` may take the reason as `&ExitReason` and the context, nothing else")
        }
        _ => format!("`{name}` must take the `Info` by value, and may take the context"),
    }
}

fn read_value(role: &Role, method: &Ident, arg: &syn::PatType, local: bool) -> syn::Result<Arg> {
    let Pat::Ident(pattern) = &*arg.pat else {
        return Err(Error::new(
            arg.pat.span(),
            format!(
                "`{method}` destructures an argument; give it a name, which becomes a field of \
                 the message"
            ),
        ));
    };
    if pattern.by_ref.is_some() || pattern.subpat.is_some() {
        return Err(Error::new(
            arg.pat.span(),
            format!("`{method}` binds an argument by pattern; give it a plain name"),
        ));
    }
    let name = pattern.ident.clone();
    let is_remote = role.is_message() && !local;
    check_owned(&arg.ty, is_remote, |what| {
        format!(
            "argument `{name}` of `{method}` {what}; a message outlives its sender, so take it \
             by value (`String` instead of `&str`, `Vec<T>` instead of `&[T]`)"
        )
    })?;
    Ok(Arg::Value { name, ty: arg.ty.clone() })
}

fn read_output(role: &Role, method: &ImplItemFn, local: bool) -> syn::Result<Option<Type>> {
    let name = &method.sig.ident;
    let output = match &method.sig.output {
        ReturnType::Default => None,
        ReturnType::Type(_, ty) => match &**ty {
            Type::Tuple(tuple) if tuple.elems.is_empty() => None,
            ty => Some(ty.clone()),
        },
    };
    match (role, &output) {
        (Role::Init, None) => Err(Error::new(
            name.span(),
            format!("`{name}` returns nothing; an `#[init]` returns `Self` or `Result<Self, E>`"),
        )),
        (Role::Cast, Some(ty)) => Err(Error::new(
            ty.span(),
            format!(
                "`{name}` returns a value, but a cast has no reply; make it a \
                 `#[call]`, or return nothing"
            ),
        )),
        (Role::Timer(_) | Role::Info | Role::Terminate, Some(ty)) => Err(Error::new(
            ty.span(),
            format!("`{name}` returns a value that would be discarded; return nothing"),
        )),
        (Role::Summary, None) => {
            Err(Error::new(name.span(), format!("`{name}` is a summary and must return `String`")))
        }
        (Role::Call(_), Some(ty)) => {
            check_owned(ty, !local, |what| {
                format!(
                    "the reply of `{name}` {what}; it outlives the state it came from, so return \
                     it by value"
                )
            })?;
            Ok(output)
        }
        _ => Ok(output),
    }
}

/// Whether `ty` is `&mut Context<..>` or `&Context<..>`.
fn is_context(ty: &Type) -> bool {
    let Type::Reference(reference) = ty else { return false };
    let Type::Path(path) = &*reference.elem else { return false };
    path.path.segments.last().is_some_and(|last| {
        last.ident == "Context" && matches!(last.arguments, PathArguments::AngleBracketed(_))
    })
}

/// Rejects types that cannot be stored or sent: borrowed data, raw pointers, `impl Trait` and
/// inferred types.
pub(crate) fn check_owned(
    ty: &Type,
    is_remote: bool,
    why: impl Fn(&str) -> String,
) -> syn::Result<()> {
    let mut finder = BorrowFinder { is_remote, found: None };
    finder.visit_type_mut(&mut ty.clone());
    match finder.found {
        Some((span, what)) => Err(Error::new(span, why(what))),
        None => Ok(()),
    }
}

struct BorrowFinder {
    is_remote: bool,
    found: Option<(proc_macro2::Span, &'static str)>,
}

impl BorrowFinder {
    fn record(&mut self, span: proc_macro2::Span, what: &'static str) {
        self.found.get_or_insert((span, what));
    }
}

impl VisitMut for BorrowFinder {
    fn visit_type_mut(&mut self, ty: &mut Type) {
        match ty {
            Type::Reference(reference) => {
                let is_static =
                    reference.lifetime.as_ref().is_some_and(|lifetime| lifetime.ident == "static");
                if !is_static {
                    self.record(reference.span(), "is borrowed");
                } else if self.is_remote {
                    self.record(
                        reference.span(),
                        "is a reference, which cannot come from another node",
                    );
                }
            }
            Type::ImplTrait(_) => self.record(ty.span(), "is an `impl Trait`, not one type"),
            Type::Infer(_) => self.record(ty.span(), "has no type"),
            Type::Ptr(_) => self.record(ty.span(), "is a raw pointer"),
            _ => visit_mut::visit_type_mut(self, ty),
        }
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut syn::Lifetime) {
        if lifetime.ident != "static" {
            self.record(lifetime.span(), "is borrowed");
        }
    }
}

/// Replaces `Self` with the server's type, for types that are used outside the block.
pub(crate) fn replace_self(ty: &Type, server: &Type) -> Type {
    struct SelfReplacer<'a>(&'a Type);
    impl VisitMut for SelfReplacer<'_> {
        fn visit_type_mut(&mut self, ty: &mut Type) {
            if let Type::Path(path) = ty
                && path.qself.is_none()
                && path.path.is_ident("Self")
            {
                *ty = self.0.clone();
            } else {
                visit_mut::visit_type_mut(self, ty);
            }
        }
    }
    let mut ty = ty.clone();
    SelfReplacer(server).visit_type_mut(&mut ty);
    ty
}
