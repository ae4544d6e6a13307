//! `#[cached]`, `#[cache_put]` and `#[cache_evict]`: a cache around a function.
//!
//! All concurrent callers share one load, so cancelling the first caller must not cancel the load.
//! `#[cached]` therefore moves the body into a separate function, and the load owns its arguments.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Error, Expr, FnArg, GenericArgument, Ident, ItemFn, LitStr, Pat, Path, PathArguments,
    ReceiverKind, ReturnType, Token, Type,
    parse::{Parse, ParseStream},
};

/// The cache attribute that is being expanded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decorator {
    Cached,
    Put,
    Evict,
}

impl Decorator {
    fn name(self) -> &'static str {
        match self {
            Self::Cached => "cached",
            Self::Put => "cache_put",
            Self::Evict => "cache_evict",
        }
    }
}

/// The attribute's options.
pub(crate) struct Options {
    krate: Path,
    cache: Option<Expr>,
    key: Option<Expr>,
    when: Option<Expr>,
    all: bool,
}

impl Parse for Options {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let krate = syn::parse_str("::purlin::cache").expect("the default crate path is valid");
        let mut options = Self { krate, cache: None, key: None, when: None, all: false };
        while !input.is_empty() {
            if input.peek(Token![crate]) {
                input.parse::<Token![crate]>()?;
                input.parse::<Token![=]>()?;
                options.krate = input.parse::<LitStr>()?.parse()?;
            } else {
                let name: Ident = input.parse()?;
                let slot = match name.to_string().as_str() {
                    "all" => {
                        options.all = true;
                        None
                    }
                    "cache" => Some(&mut options.cache),
                    "key" => Some(&mut options.key),
                    "when" => Some(&mut options.when),
                    other => {
                        let known =
                            "`cache = ..`, `key = ..`, `when = ..`, `all` and `crate = \"..\"`";
                        let text = format!("unknown option `{other}`; expected one of {known}");
                        return Err(Error::new(name.span(), text));
                    }
                };
                if let Some(slot) = slot {
                    input.parse::<Token![=]>()?;
                    if slot.replace(input.parse()?).is_some() {
                        return Err(Error::new(name.span(), format!("`{name}` is given twice")));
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

/// Validates the options and generates the wrapped function.
pub(crate) fn expand(
    decorator: Decorator,
    options: &Options,
    function: &ItemFn,
) -> syn::Result<TokenStream> {
    let (name, signature) = (&function.sig.ident, &function.sig);
    let refuse = |text: &str| {
        let text = format!("`{name}` cannot be `#[{}]`: {text}", decorator.name());
        Error::new(name.span(), text)
    };
    let Some(cache) = &options.cache else {
        return Err(refuse("specify the cache, as in `cache = self.carts`"));
    };
    match (decorator, &options.key, options.all) {
        (Decorator::Evict, None, true) | (_, Some(_), false) => {}
        (Decorator::Evict, None, false) => {
            return Err(refuse("specify `key = ..`, or `all` to evict everything"));
        }
        (Decorator::Evict, Some(_), true) => {
            return Err(refuse("`key` and `all` exclude each other"));
        }
        (_, None, _) => {
            return Err(refuse("specify the key, as in `key = format!(\"cart/{id}\")`"));
        }
        (_, Some(_), true) => return Err(refuse("`all` is for `#[cache_evict]`")),
    }
    if signature.asyncness.is_none() {
        return Err(refuse("it is not `async`, and a cache may have to call other nodes"));
    }
    match decorator {
        Decorator::Cached => cached(options, cache, function, &refuse),
        Decorator::Put | Decorator::Evict => {
            Ok(update_afterwards(decorator, options, cache, function))
        }
    }
}

/// Generates `#[cached]`: reads the cache, and on a miss runs the function in a separate task.
fn cached(
    options: &Options,
    cache: &Expr,
    function: &ItemFn,
    refuse: &dyn Fn(&str) -> Error,
) -> syn::Result<TokenStream> {
    let ItemFn { attrs, vis, sig, block, .. } = function;
    if !returns_option(&sig.output) {
        return Err(refuse(
            "it must return `Result<Option<V>, E>`, where `None` means that the value does not \
             exist",
        ));
    }
    if !sig.generics.params.is_empty() {
        return Err(refuse("it is generic, and one cache holds one type"));
    }
    let mut args = Vec::new();
    let mut receiver = None;
    for input in &sig.inputs {
        match input {
            FnArg::Receiver(this) => {
                if matches!(this.kind, ReceiverKind::Reference(_, _, Some(_))) {
                    return Err(refuse(
                        "it takes `&mut self`, and the load may outlive the caller: take `&self`",
                    ));
                }
                receiver = Some(this);
            }
            FnArg::Typed(arg) => {
                let Pat::Ident(pattern) = &*arg.pat else {
                    return Err(refuse("its arguments must have plain names"));
                };
                if let Type::Reference(_) = &*arg.ty {
                    let text = format!(
                        "`{}` is borrowed, and the load may outlive the caller: take it by value",
                        pattern.ident
                    );
                    return Err(refuse(&text));
                }
                args.push(pattern.ident.clone());
            }
        }
    }
    let inner = format_ident!("__uncached_{}", sig.ident);
    let inner_sig = syn::Signature { ident: inner.clone(), ..sig.clone() };
    let args = quote!(#(#args),*);
    // `now` is the call that bypasses the cache. `own` makes an owned receiver, and `later` is the
    // call inside the load.
    let (now, own, later) = match receiver {
        None => (quote!(#inner(#args)), quote!(), quote!(#inner(#args))),
        Some(this) => {
            let (own, subject) = match this.kind {
                ReceiverKind::Reference(..) => {
                    (quote!(<Self as ::core::clone::Clone>::clone(self)), quote!(&__this))
                }
                _ => (quote!(self), quote!(__this)),
            };
            let own = quote!(let __this = #own;);
            (quote!(Self::#inner(self, #args)), own, quote!(Self::#inner(#subject, #args)))
        }
    };
    let bypass = options.when.as_ref().map(|when| {
        quote! {
            if !(#when) {
                return #now.await;
            }
        }
    });
    let key = &options.key;
    Ok(quote! {
        #(#attrs)*
        #vis #sig {
            #bypass
            let (__cache, __key) = (::core::clone::Clone::clone(&#cache), #key);
            #own
            let __loaded = __cache.get_or_load(__key, move || async move { #later.await }).await;
            __loaded.map_err(::core::convert::From::from)
        }

        #[doc(hidden)]
        #inner_sig #block
    })
}

/// Generates `#[cache_put]` or `#[cache_evict]`: runs the function, and then updates the cache.
fn update_afterwards(
    decorator: Decorator,
    options: &Options,
    cache: &Expr,
    function: &ItemFn,
) -> TokenStream {
    let ItemFn { attrs, vis, sig, block, .. } = function;
    let krate = &options.krate;
    let when = options.when.as_ref().map_or_else(|| quote!(true), |when| quote!(#when));
    let (key, begin) = match &options.key {
        Some(key) => (quote!(#key), quote!(of_key(&__cache, __key))),
        None => (quote!(()), quote!(of_all(&__cache))),
    };
    let (value, update) = match decorator {
        Decorator::Put => (quote!(__value), quote!(put(__value))),
        Decorator::Cached | Decorator::Evict => (quote!(_), quote!(evict())),
    };
    quote! {
        #(#attrs)*
        #vis #sig {
            // Evaluate the cache and the key first: the body may move the arguments they use.
            let __write = if #when {
                let (__cache, __key) = (::core::clone::Clone::clone(&#cache), #key);
                ::core::option::Option::Some(#krate::decorate::SourceWrite::#begin)
            } else {
                ::core::option::Option::None
            };
            let __result = async move #block.await;
            // This gives the result its type, on which the choice of `is_unknown` depends.
            if false {
                return __result;
            }
            if let ::core::option::Option::Some(__write) = __write {
                match &__result {
                    ::core::result::Result::Ok(#value) => __write.#update.await,
                    ::core::result::Result::Err(__error) => {
                        __write.fail(#krate::decorate::Failure::new(__error).is_unknown());
                    }
                }
            }
            __result
        }
    }
}

/// Whether the return type is written in the form `Result<Option<..>, ..>`.
fn returns_option(output: &ReturnType) -> bool {
    let ReturnType::Type(_, ty) = output else { return false };
    let first = |ty: &Type| -> Option<(String, Option<Type>)> {
        let Type::Path(path) = ty else { return None };
        let last = path.path.segments.last()?;
        let PathArguments::AngleBracketed(args) = &last.arguments else { return None };
        let first = args.args.iter().find_map(|arg| match arg {
            GenericArgument::Type(ty) => Some(ty.clone()),
            _ => None,
        });
        Some((last.ident.to_string(), first))
    };
    let Some((_, Some(inner))) = first(ty) else { return false };
    first(&inner).is_some_and(|(name, _)| name == "Option")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(decorator: Decorator, options: &str, function: &str) -> String {
        let expansion = syn::parse_str::<Options>(options).and_then(|options| {
            expand(decorator, &options, &syn::parse_str::<ItemFn>(function).unwrap())
        });
        expansion.expect_err("the input is invalid").to_string()
    }

    #[test]
    fn an_invalid_cache_attribute_is_rejected_with_the_reason() {
        let good = "cache = self.carts, key = id";
        let load = "async fn cart(&self, id: u64) -> Result<Option<Cart>, E> { todo!() }";
        for (decorator, options, function, expected) in [
            (
                Decorator::Cached,
                "key = id",
                load,
                "`cart` cannot be `#[cached]`: specify the cache",
            ),
            (Decorator::Cached, "cache = c", load, "specify the key"),
            (Decorator::Cached, "cache = c, key = id, all", load, "`all` is for"),
            (Decorator::Evict, "cache = c", load, "or `all` to evict everything"),
            (Decorator::Evict, "cache = c, key = id, all", load, "exclude each other"),
            (Decorator::Put, "cache = c, kee = id", load, "unknown option `kee`"),
            (Decorator::Put, "cache = c, cache = d", load, "given twice"),
            (
                Decorator::Cached,
                good,
                "fn cart(id: u64) -> Result<Option<Cart>, E> {}",
                "not `async`",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart(id: u64) -> Cart { todo!() }",
                "Result<Option<V>, E>",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart(id: u64) -> Result<Cart, E> { todo!() }",
                "Result<Option<V>, E>",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart(id: &str) -> Result<Option<C>, E> {}",
                "`id` is borrowed",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart(&mut self) -> Result<Option<C>, E> {}",
                "`&mut self`",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart<T>(id: T) -> Result<Option<C>, E> {}",
                "it is generic",
            ),
            (
                Decorator::Cached,
                good,
                "async fn cart((a, b): P) -> Result<Option<C>, E> {}",
                "plain names",
            ),
        ] {
            let error_message = error_message(decorator, options, function);
            assert!(error_message.contains(expected), "{expected:?} is not in {error_message:?}");
        }
    }
}
