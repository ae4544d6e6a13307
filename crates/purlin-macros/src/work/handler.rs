//! Parses one marked method, and generates the code that passes stored arguments to it.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote};
use syn::{
    Attribute, Error, FnArg, GenericArgument, Ident, ImplItemFn, Pat, PathArguments, ReceiverKind,
    ReturnType, Safety, Signature, Type, Visibility, ext::IdentExt,
};

use super::options::Options;
use crate::method::{check_owned, replace_self};

/// A job, a step, an undo or a workflow's `run`.
pub(super) struct Handler {
    pub(super) role: &'static str,
    pub(super) options: Options,
    pub(super) name: Ident,
    pub(super) visibility: Visibility,
    /// Whether the first argument is `&Job`, `&Step` or the flow.
    pub(super) has_context: bool,
    pub(super) arguments: Vec<Argument>,
    /// The `T` of the returned `Result<T, E>`.
    pub(super) output: Type,
    pub(super) docs: Vec<Attribute>,
    pub(super) cfgs: Vec<Attribute>,
}

pub(super) struct Argument {
    name: Ident,
    pub(super) ty: Type,
    serde: Vec<Attribute>,
}

impl Handler {
    /// Reads `method`, and removes the serde attributes from its arguments.
    pub(super) fn read(
        role: &'static str,
        options: Options,
        method: &mut ImplItemFn,
        self_ty: &Type,
    ) -> syn::Result<Self> {
        let name = method.sig.ident.clone();
        let output = replace_self(check_signature(&method.sig)?, self_ty);
        let (mut has_context, mut arguments) = (false, Vec::new());
        for (position, input) in method.sig.inputs.iter_mut().enumerate() {
            let FnArg::Typed(input) = input else { continue };
            if position == 1 && is_context(&input.ty) {
                has_context = true;
                continue;
            }
            let argument = match &*input.pat {
                Pat::Ident(pattern) => pattern.ident.clone(),
                _ if role == "undo" => format_ident!("result"),
                pattern => {
                    let message = "arguments are stored by name, so this one needs a plain name";
                    return Err(Error::new_spanned(pattern, message));
                }
            };
            check_owned(&input.ty, true, |what| match is_context(&input.ty) {
                true => format!("`{argument}` must come directly after `&self`"),
                false => format!("`{argument}` {what}; it is stored, so take an owned type"),
            })?;
            let is_serde = |attr: &mut Attribute| role != "undo" && attr.path().is_ident("serde");
            let serde = input.attrs.extract_if(.., is_serde).collect();
            arguments.push(Argument {
                name: argument,
                ty: replace_self(&input.ty, self_ty),
                serde,
            });
        }
        let only = |word: &str| {
            method.attrs.iter().filter(|attr| attr.path().is_ident(word)).cloned().collect()
        };
        let (docs, cfgs, visibility) = (only("doc"), only("cfg"), method.vis.clone());
        Ok(Self { role, options, name, visibility, has_context, arguments, output, docs, cfgs })
    }

    /// Returns the `name` option, or the method's name after `prefix`.
    pub(super) fn stored_name(&self, prefix: &str) -> String {
        self.options.text("name").unwrap_or_else(|| format!("{prefix}{}", self.name.unraw()))
    }

    pub(super) fn argument_names(&self) -> impl Iterator<Item = &Ident> {
        self.arguments.iter().map(|argument| &argument.name)
    }

    /// Returns the parameters of a generated method that takes the same arguments.
    pub(super) fn parameters(&self) -> TokenStream {
        self.arguments.iter().map(|Argument { name, ty, .. }| quote!(#name: #ty,)).collect()
    }

    fn struct_name(&self) -> Ident {
        format_ident!("Arguments_{}", self.name, span = Span::call_site())
    }

    /// Defines the struct that stores the arguments as a JSON object.
    pub(super) fn define_struct(&self, krate: &TokenStream) -> TokenStream {
        let (name, cfgs, path) = (self.struct_name(), &self.cfgs, format!("{krate}::serde"));
        let expecting = format!("an object with the arguments of `{}`", self.name);
        let fields = self.arguments.iter().map(|Argument { name, ty, serde }| {
            let stored = field_name(name);
            quote!(#[serde(rename = #stored)] #(#serde)* #name: #ty)
        });
        quote! {
            #(#cfgs)*
            #[derive(#krate::serde::Serialize, #krate::serde::Deserialize)]
            #[serde(crate = #path, expecting = #expecting)]
            struct #name { #(#fields),* }
        }
    }

    /// Fills that struct from the [parameters](Self::parameters).
    pub(super) fn fill_struct(&self) -> TokenStream {
        let (name, fields) = (self.struct_name(), self.argument_names());
        quote!(#name { #(#fields),* })
    }

    /// Returns a closure that calls the method on the variable `this`. `wrap` converts the context,
    /// and `convert` is appended to the `Result<_, JobError>`.
    pub(super) fn closure(
        &self,
        krate: &TokenStream,
        context_ty: &TokenStream,
        wrap: Option<&Ident>,
        convert: Option<TokenStream>,
    ) -> TokenStream {
        let (name, fields) = (&self.name, self.argument_names());
        let (input_ty, values) = match self.arguments.first() {
            None => (quote!(#krate::serde::de::IgnoredAny), quote!()),
            Some(Argument { ty, .. }) if self.role == "undo" => (quote!(#ty), quote!(_input)),
            Some(_) => {
                let ty = self.struct_name();
                (quote!(#ty), quote!(#(_input.#fields),*))
            }
        };
        let context = self.has_context.then(|| quote!(&#wrap(_context),));
        let into = super::body::converter(krate, name.span());
        quote! {{
            let this = ::std::sync::Arc::clone(&this);
            move |_context: #context_ty, _input: #input_ty| {
                let this = ::std::sync::Arc::clone(&this);
                async move { (*this).#name(#context #values).await.map_err(#into) #convert }
            }
        }}
    }
}

/// Returns an argument's name in JSON. Marking an argument as unused must not change it.
pub(super) fn field_name(argument: &Ident) -> String {
    argument.unraw().to_string().trim_start_matches('_').to_owned()
}

/// Allows the lints that generated items with the user's names and types would trigger.
pub(crate) fn allowed_lints() -> TokenStream {
    quote! {
        #[allow(
            dead_code, unreachable_pub, unused_qualifications, non_camel_case_types,
            non_upper_case_globals, clippy::all, clippy::pedantic, reason = "generated code"
        )]
    }
}

/// Returns the `T` of the returned `Result<T, E>`.
fn check_signature(signature: &Signature) -> syn::Result<&Type> {
    let name = &signature.ident;
    let receiver = signature.receiver().map(|receiver| &receiver.kind);
    let problem = if signature.asyncness.is_none() {
        "must be `async`"
    } else if !signature.generics.params.is_empty() {
        "is generic; its arguments are stored, so name their types"
    } else if matches!(signature.safety, Safety::Unsafe(_)) {
        "is unsafe; generated code cannot uphold its safety conditions"
    } else if !matches!(receiver, Some(ReceiverKind::Reference(_, _, None))) {
        "must take `&self`, because many calls run at once"
    } else if let ReturnType::Type(_, ty) = &signature.output
        && let Type::Path(path) = &**ty
        && let Some(last) = path.path.segments.last()
        && last.ident.to_string().ends_with("Result")
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(output)) = arguments.args.first()
    {
        let why = |what: &str| format!("the result of `{name}` {what}; return an owned type");
        return check_owned(output, true, why).map(|()| output);
    } else {
        "must return `Result<T, E>`"
    };
    Err(Error::new(name.span(), format!("`{name}` {problem}")))
}

fn is_context(ty: &Type) -> bool {
    let Type::Reference(reference) = ty else { return false };
    let elem = &reference.elem;
    let name = quote!(#elem).to_string();
    ["Job", "Step", "Flow"].iter().any(|suffix| name.ends_with(suffix))
}
