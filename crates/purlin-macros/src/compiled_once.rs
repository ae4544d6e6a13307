//! `#[compiled_once]`: compiles the body of an async method only in its own crate.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote};
use syn::{
    Attribute, FnArg, ImplItemFn, Lifetime, Pat, ReturnType, Signature, TypeReference, parse_quote,
    visit_mut::{self, VisitMut},
};

/// Splits `method` into three: the method itself, a plain function that boxes a future, and the body.
pub(crate) fn expand(method: ImplItemFn) -> syn::Result<TokenStream> {
    let ImplItemFn { attrs, vis, sig, block, .. } = method;
    if sig.asyncness.is_none() || sig.receiver().is_none() || !sig.generics.params.is_empty() {
        let why =
            "`compiled_once` needs an async method with `self` and without generic parameters";
        return Err(syn::Error::new_spanned(sig, why));
    }
    let (body_name, boxed_name) =
        (format_ident!("{}_body", sig.ident), format_ident!("{}_boxed", sig.ident));
    let body = Signature { ident: body_name.clone(), ..sig.clone() };

    let mut outer = sig;
    let arguments = name_arguments(&mut outer);
    let mut boxed = Signature { ident: boxed_name.clone(), asyncness: None, ..outer.clone() };
    OneLifetime.visit_signature_mut(&mut boxed);
    let output = match &boxed.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    boxed.generics = parse_quote!(<'once>);
    boxed.output = parse_quote!(-> ::purlin_core::Boxed<'once, #output>);

    let is_for_body = |it: &Attribute| it.path().is_ident("expect");
    let (for_body, for_method): (Vec<_>, Vec<_>) = attrs.into_iter().partition(is_for_body);
    Ok(quote! {
        #(#for_method)*
        #vis #outer {
            self.#boxed_name(#(#arguments),*).await
        }

        #[inline(never)]
        #boxed {
            ::purlin_core::Boxed::new(self.#body_name(#(#arguments),*))
        }

        #(#for_body)*
        #body #block
    })
}

/// Gives each argument a plain name, because only the body needs its pattern. Returns the names.
fn name_arguments(signature: &mut Signature) -> Vec<syn::Ident> {
    let typed = signature.inputs.iter_mut().filter_map(|input| match input {
        FnArg::Typed(typed) => Some(typed),
        FnArg::Receiver(_) => None,
    });
    let rename = |(index, typed): (usize, &mut syn::PatType)| {
        let name = match &*typed.pat {
            Pat::Ident(it) => it.ident.clone(),
            _ => format_ident!("argument_{index}"),
        };
        *typed.pat = parse_quote!(#name);
        name
    };
    typed.enumerate().map(rename).collect()
}

/// Replaces each elided lifetime with `'once`, which the box can then name.
struct OneLifetime;

fn once() -> Lifetime {
    Lifetime::new("'once", Span::call_site())
}

impl VisitMut for OneLifetime {
    fn visit_fn_arg_mut(&mut self, input: &mut FnArg) {
        if quote!(#input).to_string() == quote!(&self).to_string() {
            *input = parse_quote!(&'once self);
        } else if quote!(#input).to_string() == quote!(&mut self).to_string() {
            *input = parse_quote!(&'once mut self);
        }
        visit_mut::visit_fn_arg_mut(self, input);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(once);
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = once();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_method_keeps_its_signature_and_only_a_plain_function_names_the_body() {
        let method = parse_quote!(
            pub async fn get(&self, mut key: &str) -> u8 {
                1
            }
        );
        let expected = quote! {
            pub async fn get(&self, key: &str) -> u8 { self.get_boxed(key).await }
            #[inline(never)]
            fn get_boxed<'once>(&'once self, key: &'once str) -> ::purlin_core::Boxed<'once, u8> {
                ::purlin_core::Boxed::new(self.get_body(key))
            }
            async fn get_body(&self, mut key: &str) -> u8 { 1 }
        };
        let tight = |tokens: TokenStream| tokens.to_string().replace(' ', "");
        assert_eq!(tight(expand(method).unwrap()), tight(expected));
    }

    #[test]
    fn a_generic_method_is_refused_because_its_callers_compile_it() {
        assert!(
            expand(parse_quote!(
                async fn get<T>(&self) {}
            ))
            .is_err()
        );
    }
}
