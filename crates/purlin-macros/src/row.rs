//! Expands `#[derive(Row)]`.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{
    Attribute, Error, Expr, Field, ItemStruct, Meta, Token, ext::IdentExt as _,
    punctuated::Punctuated,
};

use crate::{
    server::Errors,
    work::{
        options::{Options, ident, text, types},
        snake_case, suggest,
    },
};

/// With these options of serde, a field may be missing from the stored row.
const HIDING: [&str; 4] = ["skip", "skip_serializing", "skip_serializing_if", "flatten"];

pub(crate) fn expand(input: TokenStream) -> TokenStream {
    let is_plain = |item: &ItemStruct| {
        item.generics.params.is_empty() && item.fields.iter().all(|field| field.ident.is_some())
    };
    let Some(item) = syn::parse2::<ItemStruct>(input.clone()).ok().filter(is_plain) else {
        let message = "`Row` needs a struct with named fields and without generics";
        return Error::new_spanned(&input, message).to_compile_error();
    };
    let mut errors = Errors(None);
    let given = metas(&item.attrs, "row", &mut errors);
    let grammar = ("row", "table index unique upgrade crate");
    let options = Options::read(grammar, quote!(#(#given),*), &mut errors);
    let krate = errors.record(options.krate()).flatten();
    let krate = krate.unwrap_or_else(|| quote!(::purlin::tables));
    let [key, mut plain, mut unique] = marked_fields(&item, &mut errors);
    for (word, indexes) in [("index", &mut plain), ("unique", &mut unique)] {
        indexes.extend(options.values(word).filter_map(|it| errors.record(listed(&item, it))));
    }
    let key = key.concat();
    if key.is_empty() {
        errors.add(&item.ident, "a row needs a key: mark a field with `#[row(key)]`");
    }
    let mut names = |fields: &Vec<&Field>| {
        let names = fields.iter().map(|field| stored_name(&item, field, &mut errors));
        quote!(&[#(#names),*])
    };
    let key_names = names(&key);
    let [plain, unique] = [plain, unique].map(|it| Vec::from_iter(it.iter().map(&mut names)));
    let (ty, key_type) = (&item.ident, key_type(&key));
    let table = options.text("table").unwrap_or_else(|| snake_case(&ty.unraw().to_string()));
    let upgrades = options.value("upgrade").and_then(types).unwrap_or_default();
    let errors = errors.0.map(Error::into_compile_error);
    quote! {
        #errors
        impl #krate::Row for #ty {
            type Key = #key_type;
            const TABLE: &'static str = #table;
            const KEY: &'static [&'static str] = #key_names;
            const INDEXES: &'static [&'static [&'static str]] = &[#(#plain),*];
            const UNIQUE: &'static [&'static [&'static str]] = &[#(#unique),*];
            const UPGRADES: &'static [#krate::Upgrade] =
                &[#(|json| #krate::upgrade(json, #upgrades)),*];
        }
    }
}

/// Returns the options in the attributes called `name`.
fn metas(attributes: &[Attribute], name: &str, errors: &mut Errors) -> Vec<TokenStream> {
    let named = attributes.iter().filter(|attribute| attribute.path().is_ident(name));
    let lists = named.filter_map(|it| errors.record(it.meta.require_list()));
    let without_comma = |list: &syn::MetaList| {
        let mut tokens: Vec<_> = list.tokens.clone().into_iter().collect();
        tokens.pop_if(|last| last.to_string() == ",");
        TokenStream::from_iter(tokens)
    };
    lists.map(without_comma).filter(|tokens| !tokens.is_empty()).collect()
}

fn parse_metas(tokens: TokenStream) -> syn::Result<Punctuated<Meta, Token![,]>> {
    syn::parse::Parser::parse2(Punctuated::parse_terminated, tokens)
}

/// Returns the fields that are marked `key`, `index` and `unique`, each in a list of its own.
fn marked_fields<'a>(item: &'a ItemStruct, errors: &mut Errors) -> [Vec<Vec<&'a Field>>; 3] {
    let words = ["key", "index", "unique"].map(str::to_owned);
    let mut marked = [const { Vec::new() }; 3];
    for field in &item.fields {
        let given = metas(&field.attrs, "row", errors);
        for mark in errors.record(parse_metas(quote!(#(#given),*))).into_iter().flatten() {
            let word = mark.to_token_stream().to_string();
            match words.iter().position(|known| *known == word) {
                Some(at) => marked[at].push(vec![field]),
                None => {
                    let hint = suggest(&word, &words);
                    errors.add(&mark, format!("`{word}` is not an option of a field{hint}"));
                }
            }
        }
    }
    marked
}

/// Returns the fields that `value` names: one field, or a tuple of fields.
fn listed<'a>(item: &'a ItemStruct, value: &Expr) -> syn::Result<Vec<&'a Field>> {
    let find = |name: &Expr| {
        item.fields.iter().find(|field| field.ident.as_ref() == ident(name)).ok_or_else(|| {
            let known = item.fields.iter().map(|it| it.ident.to_token_stream().to_string());
            let word = name.to_token_stream().to_string();
            let hint = suggest(&word, &Vec::from_iter(known));
            Error::new_spanned(name, format!("the struct has no field `{word}`{hint}"))
        })
    };
    match value {
        Expr::Tuple(tuple) => tuple.elems.iter().map(find).collect(),
        name => Ok(vec![find(name)?]),
    }
}

fn key_type(key: &[&Field]) -> TokenStream {
    let types = key.iter().map(|field| &field.ty);
    match key {
        [only] if only.ty.to_token_stream().to_string() == "String" => quote!(str),
        [only] => only.ty.to_token_stream(),
        _ => quote!((#(#types),*)),
    }
}

fn serde_options(attributes: &[Attribute]) -> Vec<Meta> {
    // serde reports its own invalid options.
    let given = metas(attributes, "serde", &mut Errors(None));
    given.into_iter().flat_map(parse_metas).flatten().collect()
}

/// Returns the value of `word = "VALUE"` or of `word(serialize = "VALUE")`.
fn serde_text(options: &[Meta], word: &str) -> Option<String> {
    match options.iter().find(|option| option.path().is_ident(word))? {
        Meta::NameValue(option) => Some(text(&option.value)?.value()),
        Meta::List(list) => {
            serde_text(&Vec::from_iter(parse_metas(list.tokens.clone()).ok()?), "serialize")
        }
        Meta::Path(_) => None,
    }
}

/// Returns the name under which serde writes `field`.
fn stored_name(item: &ItemStruct, field: &Field, errors: &mut Errors) -> String {
    let options = serde_options(&field.attrs);
    for option in options.iter().filter(|it| HIDING.iter().any(|word| it.path().is_ident(word))) {
        errors
            .add(option, "a field of a key or an index must always be stored: remove this option");
    }
    let name = field.ident.as_ref().map(|name| name.unraw().to_string()).unwrap_or_default();
    let case = serde_text(&serde_options(&item.attrs), "rename_all").unwrap_or_default();
    serde_text(&options, "rename").unwrap_or_else(|| with_case(&name, &case))
}

fn with_case(name: &str, case: &str) -> String {
    let first = |word: &str, change: fn(&char) -> char| -> String {
        word.chars().take(1).map(|it| change(&it)).chain(word.chars().skip(1)).collect()
    };
    let pascal: String = name.split('_').map(|it| first(it, char::to_ascii_uppercase)).collect();
    match case {
        "UPPERCASE" | "SCREAMING_SNAKE_CASE" => name.to_ascii_uppercase(),
        "PascalCase" => pascal,
        "camelCase" => first(&pascal, char::to_ascii_lowercase),
        "kebab-case" => name.replace('_', "-"),
        "SCREAMING-KEBAB-CASE" => name.to_ascii_uppercase().replace('_', "-"),
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(source: &str) -> String {
        expand(source.parse().unwrap()).to_string()
    }

    #[test]
    fn fields_have_the_names_that_serde_writes() {
        let code = expanded(
            r#"#[serde(rename_all = "camelCase")] #[row(index = (user_id, r#type),)]
            struct A { #[row(key)] user_id: u64, #[serde(rename = "kind")] r#type: String }"#,
        );
        assert!(code.contains(r#"["userId" , "kind"]"#) && !code.contains("error"), "{code}");
    }

    #[test]
    fn a_mistake_is_named() {
        for (source, cause) in [
            ("struct A { id: u64 }", "needs a key"),
            ("struct A { #[row(kye)] id: u64 }", "did you mean `key`"),
            ("#[row(index = citty)] struct A { #[row(key)] city: u8 }", "did you mean `city`"),
            ("struct A { #[row(key)] #[serde(skip)] id: u64 }", "must always be stored"),
            ("enum A { B }", "needs a struct"),
        ] {
            assert!(expanded(source).contains(cause), "{source}: {}", expanded(source));
        }
    }
}
