//! Parses the options of an attribute, and turns them into calls of builder methods.

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::{
    Error, Expr, ExprLit, Ident, Lit, LitStr, Path, Token,
    ext::IdentExt,
    parse::{ParseStream, Parser},
};

use super::{Grammar, handler::Handler, suggest};
use crate::{method::parse_duration, server::Errors};

/// The options that take no value. `unique` may have one, and all others need one.
const FLAGS: [&str; 8] = [
    "skip_unfinished",
    "encrypted",
    "outlive_lease",
    "replace",
    "pivot",
    "strict",
    "by_key",
    "unordered",
];

#[derive(Default)]
pub(crate) struct Options {
    /// The expression of `#[cron]`.
    pub(super) schedule: Option<LitStr>,
    given: Vec<(Ident, Option<Expr>)>,
}

impl Options {
    pub(crate) fn read(grammar: Grammar, tokens: TokenStream, errors: &mut Errors) -> Self {
        let mut options = Self::default();
        let parser = |input: ParseStream<'_>| {
            while !input.is_empty() {
                if grammar.0 == "cron" && options.schedule.is_none() && input.peek(LitStr) {
                    options.schedule = Some(input.parse()?);
                } else {
                    let name = Ident::parse_any(input)?;
                    let value = input.parse::<Option<Token![=]>>()?.map(|_| input.parse());
                    errors.record(options.add(grammar, name, value.transpose()?));
                }
                if !input.is_empty() {
                    input.parse::<Token![,]>()?;
                }
            }
            Ok(())
        };
        let parsed = parser.parse2(tokens);
        errors.record(parsed);
        options
    }

    fn add(&mut self, (role, known): Grammar, name: Ident, value: Option<Expr>) -> syn::Result<()> {
        let word = name.to_string();
        let known: Vec<String> = known.split_whitespace().map(str::to_owned).collect();
        let is_flag = FLAGS.contains(&word.as_str());
        let is_repeatable = matches!((role, &*word), (_, "tag") | ("row", "index" | "unique"));
        let problem = match (word.as_str(), &value) {
            _ if !known.contains(&word) => {
                &format!("is not an option of `#[{role}]`{}", suggest(&word, &known))
            }
            _ if self.has(&word) && !is_repeatable => "is given twice",
            (_, Some(_)) if is_flag => "takes no value",
            (_, None) if !is_flag && (word != "unique" || role == "row") => {
                &format!("needs a value: `{word} = ..`")
            }
            (
                "name" | "table" | "missed" | "rate" | "snapshot" | "on_failure" | "lane_tag",
                Some(value),
            ) if text(value).is_none() => "needs a string literal",
            ("undo", Some(value)) if ident(value).is_none() => {
                "needs the name of a method, as in `undo = release`"
            }
            ("signals", Some(value)) if types(value).is_none() => {
                "needs a list of type names, as in `signals = [Approval, Refusal]`"
            }
            ("upcast", Some(value)) if types(value).is_none() => {
                "needs a list of functions, as in `upcast = [first_to_second]`"
            }
            ("upgrade", Some(value)) if types(value).is_none() => {
                "needs a list of functions, as in `upgrade = [first_to_second]`"
            }
            ("tries" | "limit" | "lanes" | "batch", Some(value)) if number(value) == Some(0) => {
                "must be at least 1"
            }
            ("priority", Some(value)) if number(value) > Some(9) => "must be from 0 (first) to 9",
            _ => {
                self.given.push((name, value));
                return Ok(());
            }
        };
        Err(Error::new(name.span(), format!("`{word}` {problem}")))
    }

    pub(crate) fn has(&self, word: &str) -> bool {
        self.given.iter().any(|(name, _)| name == word)
    }

    pub(crate) fn value(&self, word: &str) -> Option<&Expr> {
        self.given.iter().find(|(name, _)| name == word)?.1.as_ref()
    }

    pub(crate) fn text(&self, word: &str) -> Option<String> {
        Some(text(self.value(word)?)?.value())
    }

    /// Returns each value of an option that may be repeated.
    pub(crate) fn values(&self, word: &str) -> impl Iterator<Item = &Expr> {
        self.given.iter().filter(move |(name, _)| name == word).filter_map(|it| it.1.as_ref())
    }

    pub(super) fn undo(&self) -> Option<&Ident> {
        ident(self.value("undo")?)
    }

    pub(super) fn signals(&self) -> Option<Vec<&Path>> {
        types(self.value("signals")?)
    }

    pub(crate) fn krate(&self) -> syn::Result<Option<TokenStream>> {
        let Some(value) = self.value("crate") else { return Ok(None) };
        Ok(Some(match text(value) {
            Some(path) => path.parse::<Path>()?.into_token_stream(),
            None => value.to_token_stream(),
        }))
    }

    /// Returns the method calls that apply the options to a `Kind` or to `StepOptions`.
    pub(super) fn calls(
        &self,
        krate: &TokenStream,
        handler: &Handler,
        errors: &mut Errors,
    ) -> TokenStream {
        let call = |(name, value): &(Ident, Option<Expr>)| {
            let arguments = match (name.to_string().as_str(), value) {
                ("queue" | "tries" | "backoff" | "priority" | "tag" | "limit" | "pin", _) => {
                    quote!(#value)
                }
                ("encrypted" | "outlive_lease" | "pivot" | "strict" | "by_key", _) => quote!(),
                ("timeout", Some(value)) => duration(value)?,
                ("rate", Some(value)) => rate(value)?,
                ("per", Some(value)) => argument(handler, value)?.into_token_stream(),
                ("unique", value) => self.unique(krate, handler, value.as_ref())?,
                ("unique_within" | "unique_states" | "replace", _) if !self.has("unique") => {
                    return Err(Error::new(name.span(), format!("`{name}` needs `unique`")));
                }
                _ => return Ok(quote!()),
            };
            Ok(quote!(.#name(#arguments)))
        };
        self.given.iter().filter_map(|option| errors.record(call(option))).collect()
    }

    fn unique(
        &self,
        krate: &TokenStream,
        handler: &Handler,
        by: Option<&Expr>,
    ) -> syn::Result<TokenStream> {
        let names: Vec<&Expr> = match by {
            Some(Expr::Tuple(tuple)) => tuple.elems.iter().collect(),
            Some(Expr::Array(array)) => array.elems.iter().collect(),
            other => other.into_iter().collect(),
        };
        let names = names.into_iter().map(|name| argument(handler, name));
        let names = names.collect::<syn::Result<Vec<_>>>()?;
        let rule = if by.is_some() { quote!(by(&[#(#names),*])) } else { quote!(args()) };
        let within = self.value("unique_within").map(duration).transpose()?.into_iter();
        let states = self.value("unique_states").into_iter();
        let replace = self.has("replace").then(|| quote!(.replace()));
        Ok(quote!(#krate::Unique::#rule #(.within(#within))* #(.states(&#states))* #replace))
    }
}

/// Removes parentheses, including the invisible ones around a `macro_rules!` fragment.
fn ungroup(value: &Expr) -> &Expr {
    match value {
        Expr::Group(group) => ungroup(&group.expr),
        Expr::Paren(paren) => ungroup(&paren.expr),
        _ => value,
    }
}

pub(crate) fn text(value: &Expr) -> Option<&LitStr> {
    let Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) = ungroup(value) else { return None };
    Some(text)
}

fn number(value: &Expr) -> Option<u64> {
    let Expr::Lit(ExprLit { lit: Lit::Int(number), .. }) = ungroup(value) else { return None };
    number.base10_parse().ok()
}

pub(crate) fn ident(value: &Expr) -> Option<&Ident> {
    let Expr::Path(path) = ungroup(value) else { return None };
    path.path.get_ident()
}

pub(crate) fn types(value: &Expr) -> Option<Vec<&Path>> {
    let Expr::Array(list) = ungroup(value) else { return None };
    let path = |item| if let Expr::Path(it) = ungroup(item) { Some(&it.path) } else { None };
    list.elems.iter().map(path).collect()
}

/// Returns the stored name of the argument that `value` names.
fn argument(handler: &Handler, value: &Expr) -> syn::Result<String> {
    let word = ident(value).map_or_else(|| quote!(#value).to_string(), super::handler::field_name);
    let names: Vec<String> = handler.argument_names().map(super::handler::field_name).collect();
    if names.contains(&word) {
        return Ok(word);
    }
    let message = format!("`{}` has no argument `{word}`{}", handler.name, suggest(&word, &names));
    Err(Error::new_spanned(value, message))
}

/// Accepts a literal such as `"30s"`, or an expression of type `Duration`.
pub(crate) fn duration(value: &Expr) -> syn::Result<TokenStream> {
    if !matches!(ungroup(value), Expr::Lit(_)) {
        return Ok(quote!(#value));
    }
    let message =
        r#"expected a duration above zero, such as "250ms", "30s", "5m", "1h30m" or "2d""#;
    let parsed = text(value).and_then(|text| duration_tokens(&text.value()));
    parsed.ok_or_else(|| Error::new_spanned(value, message))
}

fn duration_tokens(text: &str) -> Option<TokenStream> {
    let millis = u64::try_from(parse_duration(text)?.as_millis()).ok()?;
    Some(quote!(::core::time::Duration::from_millis(#millis)))
}

fn rate(value: &Expr) -> syn::Result<TokenStream> {
    let parse = |text: &LitStr| {
        let text = text.value().replace(' ', "");
        let (count, period) = text.split_once('/')?;
        let count = count.parse::<u32>().ok().filter(|count| *count > 0)?;
        let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
        let period = duration_tokens(&format!("{one}{period}"))?;
        Some(quote!(#count, #period))
    };
    let message = r#"expected a rate above zero, such as "10/s" or "100/5m""#;
    text(value).and_then(parse).ok_or_else(|| Error::new_spanned(value, message))
}
