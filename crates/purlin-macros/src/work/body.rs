//! Checks and rewrites the bodies of marked methods.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use syn::{
    Expr, FnArg, GenericArgument, Ident, ImplItemFn, Item, Pat, PathArguments, ReturnType, Type,
    parse_quote,
    visit_mut::{self, VisitMut},
};

use super::options::text;
use crate::{duration::parse_duration, server::Errors};

/// Returns a closure that converts an error to a `JobError` with its sources and its outcome.
pub(super) fn converter(krate: &TokenStream, at: Span) -> TokenStream {
    let error = Ident::new("error", Span::mixed_site());
    let convert = quote_spanned!(at=> convert);
    quote!(|#error| {
        use #krate::conversion::*;
        (&&&&probe(&#error)).#convert(#error)
    })
}

/// Makes `?` use the [`converter`] in a method that returns `JobError`. `From` sees only the text
/// of an error, which may omit its sources.
pub(super) fn keep_sources(method: &mut ImplItemFn, krate: &TokenStream) {
    if let ReturnType::Type(_, ty) = &method.sig.output
        && let Type::Path(path) = &**ty
        && let Some(last) = path.path.segments.last()
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(Type::Path(error))) = arguments.args.iter().nth(1)
        && error.path.segments.last().is_some_and(|last| last.ident == "JobError")
    {
        Conversions(converter(krate, Span::call_site())).visit_block_mut(&mut method.block);
    }
}

struct Conversions(TokenStream);

impl VisitMut for Conversions {
    // In items, closures and async blocks, `?` converts to another type.
    fn visit_item_mut(&mut self, _: &mut Item) {}

    fn visit_expr_mut(&mut self, expr: &mut Expr) {
        if matches!(expr, Expr::Closure(_) | Expr::Async(_) | Expr::TryBlock(_)) {
            return;
        }
        visit_mut::visit_expr_mut(self, expr);
        if let Expr::Try(attempt) = expr
            && has_known_error(&attempt.expr)
        {
            let (result, convert) = (&attempt.expr, &self.0);
            *attempt.expr = parse_quote!(#result.map_err(#convert));
        }
    }
}

/// Returns whether the compiler knows the error type at this point, which the converter needs. The
/// error of `text.parse()`, for example, may be inferred from later code.
fn has_known_error(result: &Expr) -> bool {
    match result {
        Expr::Await(_) => true,
        Expr::MethodCall(call) => match call.method.to_string().as_str() {
            "map_err" => true,
            "map" | "inspect" | "inspect_err" => has_known_error(&call.receiver),
            _ => false,
        },
        _ => false,
    }
}

/// Checks the duration literals that `run` passes to its flow, and marks the steps in its loops.
pub(super) fn inspect_run(method: &mut ImplItemFn, steps: &[Ident], errors: &mut Errors) {
    if let Some(FnArg::Typed(input)) = method.sig.inputs.iter().nth(1)
        && let Pat::Ident(flow) = &*input.pat
    {
        Calls { flow: &flow.ident, steps, loops: 0, errors }.visit_block_mut(&mut method.block);
    }
}

struct Calls<'a> {
    flow: &'a Ident,
    steps: &'a [Ident],
    /// The loops and closures around the current expression.
    loops: usize,
    errors: &'a mut Errors,
}

impl Calls<'_> {
    fn is_flow(&self, expr: &Expr) -> bool {
        matches!(expr, Expr::Path(path) if path.path.is_ident(self.flow))
    }

    fn starts_at_flow(&self, expr: &Expr) -> bool {
        match expr {
            Expr::MethodCall(call) => self.starts_at_flow(&call.receiver),
            _ => self.is_flow(expr),
        }
    }
}

impl VisitMut for Calls<'_> {
    fn visit_item_mut(&mut self, _: &mut Item) {}

    /// Visits the arguments of macros such as `try_join!`, which take a list of expressions.
    fn visit_macro_mut(&mut self, call: &mut syn::Macro) {
        let parser = syn::punctuated::Punctuated::<Expr, syn::Token![,]>::parse_terminated;
        let Ok(mut arguments) = call.parse_body_with(parser) else { return };
        let written = arguments.to_token_stream().to_string();
        for argument in &mut arguments {
            self.visit_expr_mut(argument);
        }
        let tokens = arguments.to_token_stream();
        if tokens.to_string() != written {
            call.tokens = tokens;
        }
    }

    fn visit_expr_mut(&mut self, expr: &mut Expr) {
        if let Expr::ForLoop(each) = expr {
            self.visit_expr_mut(&mut each.expr);
            self.loops += 1;
            self.visit_block_mut(&mut each.body);
            self.loops -= 1;
            return;
        }
        let repeats =
            usize::from(matches!(expr, Expr::While(_) | Expr::Loop(_) | Expr::Closure(_)));
        self.loops += repeats;
        visit_mut::visit_expr_mut(self, expr);
        self.loops -= repeats;
        let Expr::MethodCall(call) = &*expr else { return };
        let takes_duration = match self.is_flow(&call.receiver) {
            true => call.method == "sleep",
            false => call.method == "within" && self.starts_at_flow(&call.receiver),
        };
        if let Some(literal) = call.args.first().and_then(text).filter(|_| takes_duration)
            && parse_duration(&literal.value()).is_none()
        {
            let message = r#"expected a duration, such as "250ms", "30s", "1h30m" or "2d""#;
            self.errors.add(literal, message);
        }
        let is_step =
            self.steps.contains(&call.method) || call.method == "step" || call.method == "child";
        if self.loops > 0 && is_step && self.is_flow(&call.receiver) {
            let call = call.to_token_stream();
            *expr = parse_quote!(#call.in_loop());
        }
    }
}
