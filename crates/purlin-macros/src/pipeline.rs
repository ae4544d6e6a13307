//! Expands `#[pipeline]` into calls of the pipeline's builder. The parser is that of `work`.

#[cfg(test)]
mod tests;

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{
    Error, Expr, Ident, ImplItem, ItemImpl, ReturnType, Signature, Type, ext::IdentExt as _,
};

use crate::{
    events::{arguments, is_mutable, referent},
    server::Errors,
    work::{
        Grammar,
        options::{Options, duration, ident, text},
        read_impl, snake_case, take_role,
    },
};

const ATTRIBUTE: Grammar = (
    "pipeline",
    "name on_failure unordered at_once tries backoff timeout rate in_flight in_flight_bytes \
     spill_bytes crate",
);
const STEP: &str = "name at_once tries backoff timeout rate";
const ROUTE: &str = "name size bytes within key when at_once timeout guard";
const ROLES: &[Grammar] = &[
    ("source", ""),
    ("lane", ""),
    ("each", STEP),
    ("filter", "name"),
    ("filter_map", STEP),
    ("batch", ROUTE),
    ("sink", ROUTE),
];
const STEP_ROLES: &[&str] = &["each", "filter", "filter_map"];

/// A parsed `impl` block.
struct Block {
    /// The block without the attributes that mark its methods.
    item: ItemImpl,
    name: Ident,
    options: Options,
    /// The path of `purlin::pipelines`.
    krate: TokenStream,
    methods: Vec<Method>,
}

/// A marked method.
struct Method {
    role: &'static str,
    options: Options,
    signature: Signature,
}

pub(crate) fn expand(options: TokenStream, input: TokenStream) -> TokenStream {
    let (mut item, name) = match read_impl(ATTRIBUTE.0, input) {
        Ok(read) => read,
        Err(error) => return error.to_compile_error(),
    };
    let mut errors = Errors(None);
    let options = Options::read(ATTRIBUTE, options, &mut errors);
    let krate = errors.record(options.krate()).flatten();
    let krate = krate.unwrap_or_else(|| quote!(::purlin::pipelines));
    let marked = |member: &mut ImplItem| {
        let ImplItem::Fn(method) = member else { return None };
        let (role, options) = take_role(ROLES, method, &mut errors)?;
        Some(Method { role, options, signature: method.sig.clone() })
    };
    let methods = item.items.iter_mut().filter_map(marked).collect();
    let block = Block { item, name, options, krate, methods };
    block.check(&mut errors);
    let mut body = block.body(&mut errors);
    // The conversion exists also after an error, so that its callers report no further ones.
    if let Some(error) = errors.0 {
        body = error.into_compile_error();
    }
    let (item, ty, krate) = (&block.item, &block.item.self_ty, &block.krate);
    quote! {
        #item

        impl #ty {
            fn __pipeline(self: ::std::sync::Arc<Self>) -> #krate::Pipeline {
                #body
            }
        }

        impl ::core::convert::From<#ty> for #krate::Pipeline {
            fn from(definition: #ty) -> Self {
                <#ty>::__pipeline(::std::sync::Arc::new(definition))
            }
        }
    }
}

impl Block {
    fn roles(&self, roles: &'static [&str]) -> impl Iterator<Item = &Method> {
        self.methods.iter().filter(move |method| roles.contains(&method.role))
    }

    fn check(&self, errors: &mut Errors) {
        if self.roles(&["source"]).next().is_none() {
            errors.add(&self.name, "a pipeline needs a method that is marked `#[source]`");
        }
        for second in self.roles(&["source"]).skip(1).chain(self.roles(&["lane"]).skip(1)) {
            let message = format!("a pipeline has only one `#[{}]`", second.role);
            errors.add(&second.signature.ident, message);
        }
        if let Some(lane) = self.roles(&["lane"]).find(|_| self.options.has("unordered")) {
            errors.add(&lane.signature.ident, "an `unordered` pipeline has no `#[lane]`");
        }
        let mut later = self.methods.iter().skip_while(|it| !matches!(it.role, "batch" | "sink"));
        if let Some(step) = later.find(|method| STEP_ROLES.contains(&method.role)) {
            let message = "every step runs before the sinks, so write it above them";
            errors.add(&step.signature.ident, message);
        }
        for method in &self.methods {
            errors.record(method.check());
        }
    }

    fn body(&self, errors: &mut Errors) -> TokenStream {
        let Some(source) = self.roles(&["source"]).next() else { return quote!() };
        let (krate, source) = (&self.krate, source.call());
        let name = self.options.text("name");
        let name = name.unwrap_or_else(|| snake_case(&self.name.unraw().to_string()));
        let is_typed = self.roles(&["each", "filter", "filter_map", "batch"]).next().is_some();
        let input = if is_typed { quote!(_) } else { quote!(#krate::Message) };
        let steps = self.roles(STEP_ROLES).map(Method::step);
        let routes =
            Vec::from_iter(self.roles(&["batch", "sink"]).map(|it| self.route(it, errors)));
        let lane = self.roles(&["lane"]).map(|method| getter(&method.signature));
        let (settings, policy) = (self.settings(errors), self.policy(errors));
        let unordered = self.options.has("unordered").then(|| quote!(.unordered()));
        // It gives a route its type before the closures of `when` and `key` are checked.
        let typed = (!routes.is_empty()).then(|| {
            quote! {
                fn __typed<T>(_: &#krate::Flow<T>, route: #krate::Route<T>) -> #krate::Route<T> {
                    route
                }
            }
        });
        quote! {
            #typed
            let __flow = #krate::Pipeline::read::<#input>(#name, #source) #(#steps)*;
            let __routes = [#(#routes),*];
            __flow.routes(__routes) #(.lane(#lane))* #unordered #settings #policy
        }
    }

    fn route(&self, method: &Method, errors: &mut Errors) -> TokenStream {
        let (krate, name) = (&self.krate, method.name());
        let (constructor, sink) = match method.role {
            "batch" => (quote!(batch), method.closure()),
            _ => (quote!(sink), method.call()),
        };
        let setting = |word| {
            let value = method.options.value(word)?;
            let argument = match (word, self.method_named(value)) {
                ("name", _) => return None,
                ("key" | "when", Some(signature)) => getter(signature),
                _ => errors.record(argument(word, value))?,
            };
            Some(call(word, &argument))
        };
        let settings: TokenStream = ROUTE.split(' ').filter_map(setting).collect();
        quote!(__typed(&__flow, #krate::Route::#constructor(#name, #sink)) #settings)
    }

    fn method_named(&self, value: &Expr) -> Option<&Signature> {
        let name = ident(value)?;
        self.item.items.iter().find_map(|member| match member {
            ImplItem::Fn(method) if method.sig.ident == *name => Some(&method.sig),
            _ => None,
        })
    }

    /// Returns the calls for the options of the pipeline, some of which a step may give.
    fn settings(&self, errors: &mut Errors) -> TokenStream {
        let words = "at_once tries backoff timeout rate in_flight in_flight_bytes spill_bytes";
        let setting = |word| {
            let of_steps = self.roles(STEP_ROLES).filter_map(|step| step.options.value(word));
            let mut values = self.options.value(word).into_iter().chain(of_steps);
            let value = values.next()?;
            for second in values {
                errors.add(second, format!("`{word}` applies to all steps together; give it once"));
            }
            Some(call(word, &errors.record(argument(word, value))?))
        };
        words.split(' ').filter_map(setting).collect()
    }

    fn policy(&self, errors: &mut Errors) -> Option<TokenStream> {
        let policy = match self.options.text("on_failure")?.as_str() {
            "dead_letter" => quote!(DeadLetter),
            "retry" => quote!(Retry),
            "halt" => quote!(Halt),
            _ => {
                let message = r#"expected "dead_letter", "retry" or "halt""#;
                errors.add(self.options.value("on_failure"), message);
                return None;
            }
        };
        let krate = &self.krate;
        Some(quote!(.on_failure(#krate::OnFailure::#policy)))
    }
}

impl Method {
    fn name(&self) -> String {
        self.options.text("name").unwrap_or_else(|| self.signature.ident.unraw().to_string())
    }

    fn check(&self) -> syn::Result<()> {
        let (signature, name) = (&self.signature, &self.signature.ident);
        let are_borrowed = arguments(signature).into_iter().map(|it| referent(&it.ty).is_some());
        let (may_wait, borrowed, form): (_, &[bool], _) = match self.role {
            "source" => (false, &[], "(&self) -> impl Source"),
            "sink" => (false, &[], "(&self) -> impl Sink"),
            "lane" => (false, &[true], "(&self, value: &T) -> Key"),
            "filter" => (false, &[true], "(&self, value: &T) -> bool"),
            "each" => (true, &[false], "(&self, value: T) -> Result<U, E>"),
            "filter_map" => (true, &[false], "(&self, value: T) -> Result<Option<U>, E>"),
            _ => (true, &[false], "(&self, values: Vec<T>) -> Result<(), E>"),
        };
        if (signature.receiver().is_none() || is_mutable(signature) == Some(false))
            && (may_wait || signature.asyncness.is_none())
            && are_borrowed.eq(borrowed.iter().copied())
            && signature.output != ReturnType::Default
        {
            return Ok(());
        }
        let keyword = if may_wait { "async fn" } else { "fn" };
        let message = format!("write `{keyword} {name}{form}`, where `&self` is optional");
        Err(Error::new(name.span(), message))
    }

    /// Calls a method without arguments.
    fn call(&self) -> TokenStream {
        let (name, this) =
            (&self.signature.ident, self.signature.receiver().map(|_| quote!(&self)));
        quote!(Self::#name(#this))
    }

    fn step(&self) -> TokenStream {
        let (role, name) = (Ident::new(self.role, self.signature.ident.span()), self.name());
        let step = if self.role == "filter" { getter(&self.signature) } else { self.closure() };
        quote!(.#role(#name, #step))
    }

    /// Returns a closure that takes a value, and returns a future that owns all it needs.
    fn closure(&self) -> TokenStream {
        let (call, wait) =
            (apply(&self.signature), self.signature.asyncness.map(|_| quote!(.await)));
        let (this, value) = (local("this"), local("value"));
        if self.signature.receiver().is_none() {
            return quote!(|#value| async move { #call #wait });
        }
        quote!({
            let #this = ::std::sync::Arc::clone(&self);
            move |#value| {
                let #this = ::std::sync::Arc::clone(&#this);
                async move { #call #wait }
            }
        })
    }
}

/// Returns a closure that passes a reference to a method, and returns an owned result.
fn getter(signature: &Signature) -> TokenStream {
    let (this, value, mut call) = (local("this"), local("value"), apply(signature));
    if matches!(&signature.output, ReturnType::Type(_, ty) if matches!(**ty, Type::Reference(_))) {
        call = quote!(::std::borrow::ToOwned::to_owned(#call));
    }
    let share = signature.receiver().map(|_| quote!(let #this = ::std::sync::Arc::clone(&self);));
    quote!({ #share move |#value: &_| #call })
}

/// Calls a method with the variables `this` and `value`. A wrong type is reported at the method.
fn apply(signature: &Signature) -> TokenStream {
    let (name, mut value) = (&signature.ident, local("value"));
    value.set_span(value.span().located_at(name.span()));
    let this = signature.receiver().map(|_| local("this")).into_iter();
    quote_spanned!(name.span()=> Self::#name(#(&#this,)* #value))
}

fn local(name: &str) -> Ident {
    Ident::new(name, Span::mixed_site())
}

fn call(method: &str, argument: &TokenStream) -> TokenStream {
    let method = Ident::new(method, Span::call_site());
    quote!(.#method(#argument))
}

fn argument(word: &str, value: &Expr) -> syn::Result<TokenStream> {
    match word {
        "within" | "timeout" | "backoff" => duration(value),
        "rate" => {
            let rate =
                text(value).and_then(|it| it.value().strip_suffix("/s")?.parse::<u32>().ok());
            let rate = rate.filter(|rate| *rate > 0).map(|rate| quote!(#rate));
            let message = r#"expected a rate per second above zero, such as "100/s""#;
            rate.ok_or_else(|| Error::new_spanned(value, message))
        }
        _ => Ok(quote!(#value)),
    }
}
