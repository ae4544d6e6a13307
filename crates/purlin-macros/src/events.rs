//! Expands `#[event]`, `#[aggregate]` and `#[projection]`. The parser is that of `work`.

mod aggregate;
mod projection;
#[cfg(test)]
mod tests;

use proc_macro2::TokenStream;
use quote::quote;
use syn::{
    Error, Expr, FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, ItemStruct, PatType, ReceiverKind,
    Signature, Type, ext::IdentExt as _,
};

pub(crate) use self::{aggregate::aggregate, projection::projection};
use crate::{
    server::Errors,
    work::{
        Grammar,
        options::{Options, ident, types},
        read_impl, snake_case, suggest, take_role,
    },
};

/// A parsed `impl` block.
struct Block {
    /// The block without the attributes that mark its methods.
    item: ItemImpl,
    name: Ident,
    options: Options,
    /// The path of `purlin-events`.
    krate: TokenStream,
    /// The marked methods, each with its role.
    methods: Vec<(&'static str, ImplItemFn)>,
}

impl Block {
    /// Parses `input`, and appends the code that `generate` returns.
    fn expand(
        (attribute, roles): (Grammar, &[Grammar]),
        (options, input): (TokenStream, TokenStream),
        generate: fn(&Self, &mut Errors) -> TokenStream,
    ) -> TokenStream {
        let (mut item, name) = match read_impl(attribute.0, input) {
            Ok(read) => read,
            Err(error) => return error.to_compile_error(),
        };
        let mut errors = Errors(None);
        let options = Options::read(attribute, options, &mut errors);
        let marked = |member: &mut ImplItem| {
            let ImplItem::Fn(method) = member else { return None };
            Some((take_role(roles, method, &mut errors)?.0, method.clone()))
        };
        let methods = item.items.iter_mut().filter_map(marked).collect();
        let block = Self { item, name, krate: krate(&options, &mut errors), options, methods };
        let generated = generate(&block, &mut errors);
        let (errors, item) = (errors.0.map(Error::into_compile_error), &block.item);
        quote!(#errors #item #generated)
    }

    fn stored_name(&self) -> String {
        self.options.text("name").unwrap_or_else(|| snake_case(&self.name.unraw().to_string()))
    }

    fn role(&self, role: &'static str) -> impl Iterator<Item = &ImplItemFn> {
        self.methods.iter().filter(move |it| it.0 == role).map(|(_, method)| method)
    }
}

fn krate(options: &Options, errors: &mut Errors) -> TokenStream {
    errors.record(options.krate()).flatten().unwrap_or_else(|| quote!(::purlin::events))
}

/// Returns the arguments after the receiver.
pub(crate) fn arguments(signature: &Signature) -> Vec<&PatType> {
    let inputs = signature.inputs.iter();
    inputs.filter_map(|it| if let FnArg::Typed(typed) = it { Some(typed) } else { None }).collect()
}

/// Returns whether the receiver is `&mut self` instead of `&self`, or `None` if it is neither.
pub(crate) fn is_mutable(signature: &Signature) -> Option<bool> {
    match &signature.receiver()?.kind {
        ReceiverKind::Reference(_, _, mutability) => Some(mutability.is_some()),
        _ => None,
    }
}

/// Returns the `T` of `&T` or `&mut T`.
pub(crate) fn referent(ty: &Type) -> Option<&Type> {
    if let Type::Reference(reference) = ty { Some(&reference.elem) } else { None }
}

/// Generates a constant that does not compile if two of `events` have the same stored name.
fn distinct_names(krate: &TokenStream, events: &[&Type]) -> TokenStream {
    quote!(#krate::distinct(&[#(<#events as #krate::EventType>::NAME),*]))
}

pub(crate) fn event(options: TokenStream, input: TokenStream) -> TokenStream {
    let item = syn::parse2::<ItemStruct>(input.clone()).ok();
    let Some(item) = item.filter(|item| item.generics.params.is_empty()) else {
        let error = Error::new_spanned(&input, "`#[event]` needs a struct without generics");
        return error.to_compile_error().into_iter().chain(input).collect();
    };
    let mut errors = Errors(None);
    let options = Options::read(("event", "name tag subject upcast crate"), options, &mut errors);
    let (krate, ty) = (krate(&options, &mut errors), &item.ident);
    let name = options.text("name").unwrap_or_else(|| ty.unraw().to_string());
    let path = options.text("name").is_none().then_some(&name).into_iter();
    let mut labels = |word| -> Vec<TokenStream> {
        options.values(word).filter_map(|value| errors.record(label(&item, value))).collect()
    };
    let (tags, subject) = (labels("tag"), labels("subject"));
    let upcasters = options.value("upcast").and_then(types).unwrap_or_default();
    let errors = errors.0.map(Error::into_compile_error);
    quote! {
        #errors
        #input
        impl #krate::EventType for #ty {
            const NAME: &'static str = #name;
            #(const PATH: ::core::option::Option<&'static str> =
                ::core::option::Option::Some(::core::concat!(::core::module_path!(), "::", #path));)*
            const UPCASTERS: &'static [#krate::Upcaster] =
                &[#(|json| #krate::upcast(json, #upcasters)),*];

            fn tags(&self) -> ::std::vec::Vec<::std::string::String> {
                ::std::vec![#(#tags),*]
            }

            #(fn subject(&self) -> ::core::option::Option<::std::string::String> {
                ::core::option::Option::Some(#subject)
            })*
        }
        #krate::link!(#krate::linked::<#ty>());
    }
}

/// Generates the text `FIELD:VALUE` for the field that `value` names.
fn label(item: &ItemStruct, value: &Expr) -> syn::Result<TokenStream> {
    let fields = || item.fields.iter().filter_map(|field| field.ident.as_ref());
    let Some(field) = fields().find(|field| Some(*field) == ident(value)) else {
        let (word, names) = (quote!(#value).to_string(), fields().map(Ident::to_string));
        let hint = suggest(&word, &names.collect::<Vec<_>>());
        return Err(Error::new_spanned(value, format!("the struct has no field `{word}`{hint}")));
    };
    let template = format!("{}:{{}}", field.unraw());
    Ok(quote!(::std::format!(#template, self.#field)))
}
