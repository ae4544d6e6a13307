//! Generates an aggregate's trait, its handle and its test kit.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{Error, GenericArgument, ImplItemFn, Pat, PathArguments, ReturnType, Type};

use super::{Block, arguments, distinct_names, is_mutable, referent};
use crate::{
    method::{check_owned, replace_self},
    server::{Errors, most_visible},
    work::handler::allowed_lints,
};

pub(crate) fn aggregate(options: TokenStream, input: TokenStream) -> TokenStream {
    let attribute = ("aggregate", "name snapshot snapshot_version crate");
    Block::expand((attribute, &[("command", ""), ("apply", "")]), (options, input), generate)
}

/// FNV-1a of the tokens. The white space between them depends on the compiler.
fn hash<'a>(bodies: impl Iterator<Item = &'a syn::Block>) -> u64 {
    let text = quote!(#(#bodies)*).to_string();
    let bytes = text.bytes().filter(|byte| !byte.is_ascii_whitespace());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn generate(block: &Block, errors: &mut Errors) -> TokenStream {
    let (krate, ty, name) = (&block.krate, &block.item.self_ty, block.stored_name());
    let applies = block.role("apply").filter_map(|method| errors.record(apply(method)));
    let (events, calls): (Vec<_>, Vec<_>) = applies.unzip();
    let commands = block.role("command").filter_map(|it| errors.record(command(block, it)));
    let (sends, tests): (Vec<_>, Vec<_>) = commands.unzip();
    let every = errors.record(snapshot_every(block)).flatten().into_iter();
    let version = block.options.value("snapshot_version").into_iter();
    let code = hash(block.role("apply").map(|method| &method.block));
    let vis = most_visible(block.role("command").map(|method| &method.vis));
    let [handle, given] = ["Handle", "Given"].map(|it| format_ident!("{}{it}", block.name));
    let (allowed, types) = (allowed_lints(), distinct_names(krate, &events));
    quote! {
        impl #krate::Aggregate for #ty {
            const NAME: &'static str = #name;
            const TYPES: &'static [&'static str] = #types;
            #(const SNAPSHOT_EVERY: ::core::option::Option<u64> =
                ::core::option::Option::Some(#every);)*
            #(const SNAPSHOT_VERSION: u32 = #version;)*
            const READS_ONLY_DATA: bool = true;
            const CODE: u64 = #code;

            fn apply(&mut self, event: &#krate::Event)
                -> ::core::result::Result<(), #krate::EventError>
            {
                #(if event.is::<#events>() {
                    #calls;
                    return ::core::result::Result::Ok(());
                })*
                ::core::result::Result::Err(#krate::EventError::unknown_type(event, #name))
            }
        }

        /// Sends commands to one identity of the aggregate.
        #[derive(Debug, Clone)]
        #allowed
        #vis struct #handle(#krate::Handle<#ty>);

        /// The state after given events, for a test of one command.
        #allowed
        #vis struct #given(#krate::testing::Given<#ty>);

        #allowed
        impl #handle {
            /// Returns the handle of the identity `id`. Reads nothing.
            #vis fn of(scope: &#krate::Scope, id: impl ::core::fmt::Display) -> Self {
                Self(scope.aggregate(id))
            }

            #(#sends)*
        }

        impl ::core::ops::Deref for #handle {
            type Target = #krate::Handle<#ty>;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }

        #allowed
        impl #given {
            #(#tests)*
        }

        #allowed
        impl #ty {
            /// Begins a test with the state after `events`.
            #[track_caller]
            #vis fn given(events: impl #krate::IntoEvents) -> #given {
                #given(#krate::testing::Given::new(events))
            }
        }
    }
}

fn snapshot_every(block: &Block) -> syn::Result<Option<u64>> {
    let Some(text) = block.options.text("snapshot") else { return Ok(None) };
    let count = text.trim_end_matches('s').strip_suffix("event").map(|count| count.trim().parse());
    match count {
        Some(Ok(count @ 1..)) => Ok(Some(count)),
        _ => Err(Error::new_spanned(
            block.options.value("snapshot"),
            r#"expected a number of events above zero, such as "500 events""#,
        )),
    }
}

/// Returns the type of the method's event, and the call of the method.
fn apply(method: &ImplItemFn) -> syn::Result<(&Type, TokenStream)> {
    let (signature, name) = (&method.sig, &method.sig.ident);
    let is_plain = signature.asyncness.is_none() && signature.output == ReturnType::Default;
    match arguments(signature)[..] {
        [event] if is_plain && is_mutable(signature) == Some(true) => {
            let borrow = referent(&event.ty).map(|_| quote!(&));
            let event = referent(&event.ty).unwrap_or(&event.ty);
            Ok((event, quote!(self.#name(#borrow event.decode::<#event>()?))))
        }
        _ => Err(Error::new(
            name.span(),
            format!("a stored event cannot be refused: write `fn {name}(&mut self, event: &Type)`"),
        )),
    }
}

/// Returns the command's methods for the handle and for the test kit.
fn command(block: &Block, method: &ImplItemFn) -> syn::Result<(TokenStream, TokenStream)> {
    let (krate, ty, name, vis) =
        (&block.krate, &*block.item.self_ty, &method.sig.ident, &method.vis);
    let refusal = replace_self(refusal_type(method)?, ty);
    let (mut names, mut types) = (Vec::new(), Vec::new());
    for (at, argument) in arguments(&method.sig).into_iter().enumerate() {
        check_owned(&argument.ty, true, |what| {
            format!(
                "an argument of `{name}` {what}; a command may run again, so take an owned type"
            )
        })?;
        names.push(match &*argument.pat {
            Pat::Ident(pattern) => pattern.ident.clone(),
            _ => format_ident!("argument_{at}"),
        });
        types.push(replace_self(&argument.ty, ty));
    }
    let docs = method.attrs.iter().filter(|attr| attr.path().is_ident("doc"));
    let send = quote! {
        #(#docs)*
        #vis fn #name(&self, #(#names: #types),*) -> #krate::Dispatch<#ty, #refusal> {
            self.0.dispatch(move |__state| __state.#name(#(::core::clone::Clone::clone(&#names)),*))
        }
    };
    let test = quote! {
        /// Runs the command on the given state.
        #[track_caller]
        #vis fn #name(self, #(#names: #types),*) -> #krate::testing::When<#ty, #refusal> {
            self.0.when(move |__state| __state.#name(#(::core::clone::Clone::clone(&#names)),*))
        }
    };
    Ok((send, test))
}

/// Checks a command's signature, and returns the `E` of its `Result<T, E>`.
fn refusal_type(method: &ImplItemFn) -> syn::Result<&Type> {
    let (signature, name) = (&method.sig, &method.sig.ident);
    let problem = if signature.asyncness.is_some() || is_mutable(signature) != Some(false) {
        "only decides, so it must take `&self` and must not be `async`"
    } else if let ReturnType::Type(_, ty) = &signature.output
        && let Type::Path(path) = &**ty
        && let Some(last) = path.path.segments.last()
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(refusal)) = arguments.args.iter().nth(1)
    {
        return Ok(refusal);
    } else {
        "must return `Result<Events, Refusal>`, with both types written out"
    };
    Err(Error::new(name.span(), format!("`{name}` {problem}")))
}
