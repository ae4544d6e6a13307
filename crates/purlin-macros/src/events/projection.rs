//! Generates a projection's trait.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, ImplItemFn, Type};

use super::{Block, arguments, distinct_names, is_mutable, referent};
use crate::server::Errors;

pub(crate) fn projection(options: TokenStream, input: TokenStream) -> TokenStream {
    let attribute = ("projection", "name version lanes lane_tag batch on_failure tries crate");
    Block::expand((attribute, &[("on", ""), ("setup", "")]), (options, input), generate)
}

/// An `#[on]` method.
struct Handler<'a> {
    transaction: &'a Type,
    event: &'a Type,
    call: TokenStream,
}

fn generate(block: &Block, errors: &mut Errors) -> TokenStream {
    let (krate, ty, name) = (&block.krate, &block.item.self_ty, block.stored_name());
    if block.role("on").next().is_none() {
        errors.add(&block.name, "a projection needs a method that is marked `#[on]`");
    }
    let handlers: Vec<_> = block.role("on").filter_map(|it| errors.record(handler(it))).collect();
    let Some(Handler { transaction, .. }) = handlers.first() else { return quote!() };
    let events: Vec<_> = handlers.iter().map(|handler| handler.event).collect();
    let calls = handlers.iter().map(|handler| &handler.call);
    let setups = block.role("setup").map(|method| &method.sig.ident);
    let version = block.options.value("version").into_iter();
    let (types, options) = (distinct_names(krate, &events), options(block, errors));
    let result = quote!(::core::result::Result<(), #krate::HandlerError>);
    quote! {
        #[allow(clippy::needless_question_mark, reason = "it converts other error types")]
        impl #krate::Projection for #ty {
            const NAME: &'static str = #name;
            const TYPES: &'static [&'static str] = #types;
            const PATHS: &'static [::core::option::Option<&'static str>] = &[#(<#events as #krate::EventType>::PATH),*];
            #(const VERSION: u32 = #version;)*
            type Tx = #transaction;

            fn options(subscription: #krate::Subscription) -> #krate::Subscription {
                subscription #options
            }

            #(async fn setup(&self, tx: &mut Self::Tx) -> #result {
                ::core::result::Result::Ok(Self::#setups(self, tx).await?)
            })*

            async fn apply(&self, tx: &mut Self::Tx, event: &#krate::Event) -> #result {
                #(if event.is::<#events>() {
                    return ::core::result::Result::Ok(#calls.await?);
                })*
                ::core::result::Result::Err(#krate::EventError::unknown_type(event, #name).into())
            }
        }
    }
}

/// Returns the method calls that apply the options to a `Subscription`.
fn options(block: &Block, errors: &mut Errors) -> TokenStream {
    let (krate, options) = (&block.krate, &block.options);
    let [lanes, lane_tag, batch, tries] =
        ["lanes", "lane_tag", "batch", "tries"].map(|word| options.value(word).into_iter());
    let policy = match options.text("on_failure").as_deref() {
        Some("park") => quote!(Park),
        Some("skip") => quote!(Skip),
        None | Some("retry") => {
            if let Some(tries) = options.value("tries") {
                errors.add(tries, r#"`tries` needs `on_failure = "park"` or `"skip"`"#);
            }
            quote!(Retry)
        }
        Some(_) => {
            errors.add(options.value("on_failure"), r#"expected "retry", "park" or "skip""#);
            quote!(Retry)
        }
    };
    quote! {
        #(.lanes(#lanes))* #(.lane_tag(#lane_tag))* #(.batch(#batch))* #(.tries(#tries))*
        .on_failure(#krate::OnFailure::#policy)
    }
}

fn handler(method: &ImplItemFn) -> syn::Result<Handler<'_>> {
    let (signature, name) = (&method.sig, &method.sig.ident);
    let arguments = arguments(signature);
    if signature.asyncness.is_some()
        && is_mutable(signature) == Some(false)
        && let [transaction, ref stored @ .., event] = arguments[..]
        && stored.len() <= 1
        && let Some(transaction) = referent(&transaction.ty)
    {
        let stored = stored.first().map(|_| quote!(event,));
        let borrow = referent(&event.ty).map(|_| quote!(&));
        let event = referent(&event.ty).unwrap_or(&event.ty);
        let call = quote!(Self::#name(self, tx, #stored #borrow event.decode::<#event>()?));
        return Ok(Handler { transaction, event, call });
    }
    let form = format!("async fn {name}(&self, tx: &mut Tx, at: &Event, event: Type)");
    Err(Error::new(name.span(), format!("write `{form}`, where `at` is optional")))
}
