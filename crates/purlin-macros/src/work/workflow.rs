//! Generates the code of `#[workflow]`.

use std::hash::{DefaultHasher, Hash, Hasher};

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{Ident, spanned::Spanned};

use super::{
    Block, check_distinct,
    handler::{Handler, allowed_lints},
};
use crate::server::Errors;

/// The methods of `Flow`, which a step with the same name would hide.
const RESERVED: &str = "id step sleep sleep_until signal signal_named child join_all restart_with now random new_id \
     expose clone";

pub(super) fn generate(block: &Block, errors: &mut Errors) -> TokenStream {
    check(block, errors);
    let (krate, vis, allow) = (&block.krate, block.visibility(), allowed_lints());
    let (flow, runs) = (block.generated_name("Flow"), block.generated_name("Runs"));
    let steps = block.role("step").map(|step| step_method(block, step));
    let run = block.role("run").next();
    let definition = run.map(|run| definition(block, run, errors));
    let client = run.map(|run| client(block, run));
    let signals = signals(block, errors);
    let flow_doc = format!("Calls the steps of `{}`, and stores their results.", block.name);
    let runs_doc = format!("Starts and finds the workflows of `{}`.", block.name);
    quote! {
        #[doc = #flow_doc]
        #[derive(Debug)]
        #allow
        #vis struct #flow(#krate::workflow::Flow);

        #[doc = #runs_doc]
        #[derive(Clone, Debug)]
        #allow
        #vis struct #runs(#krate::Work);

        #allow
        const _: () = {
            impl ::core::ops::Deref for #flow {
                type Target = #krate::workflow::Flow;

                fn deref(&self) -> &Self::Target {
                    &self.0
                }
            }

            #(#steps)*
            #signals
            #definition
            #client
        };
    }
}

fn check(block: &Block, errors: &mut Errors) {
    if block.role("run").next().is_none() && errors.0.is_none() {
        errors.add(&block.ty, "a workflow needs a method marked `#[run]` that calls the steps");
    }
    for Handler { name, .. } in block.role("run").skip(1) {
        errors.add(name, format!("`{name}` is a second `#[run]`; give it a block of its own"));
    }
    for role in ["step", "undo"] {
        check_distinct(block.role(role).map(|step| (step, step.stored_name(""))), errors);
    }
    for handler @ Handler { name, options, .. } in &block.handlers {
        let problem = match handler.role {
            "run" if !handler.has_context => {
                &format!("must take `flow: &{}` after `&self`", block.generated_name("Flow"))
            }
            "step" if RESERVED.split(' ').any(|reserved| name == reserved) => {
                "is a method of `Flow`; rename the step"
            }
            "step" if options.has("pivot") && options.has("undo") => {
                "is a pivot, which is never undone; remove `undo` or `pivot`"
            }
            "undo" if handler.arguments.len() > 1 => {
                "is an undo, which receives only the step's result; return what it needs from the \
                 step"
            }
            _ => continue,
        };
        errors.add(name, format!("`{name}` {problem}"));
    }
}

/// Declares the signals, and hides `Flow::signal` behind a method that accepts only these.
fn signals(block: &Block, errors: &mut Errors) -> Option<TokenStream> {
    let types = block.options.signals()?;
    let name = |path: &syn::Path| path.segments.last().map(|last| last.ident.clone());
    for (position, path) in types.iter().enumerate() {
        if types[..position].iter().any(|earlier| name(earlier) == name(path)) {
            errors.add(path, "a signal is named after its type, and another signal has this name");
        }
    }
    let (krate, vis, flow) = (&block.krate, block.visibility(), block.generated_name("Flow"));
    Some(quote! {
        #(impl #krate::workflow::HasSignal<#types> for #flow {})*

        impl #flow {
            /// Waits for one of the workflow's signals.
            #vis fn signal<S: #krate::serde::de::DeserializeOwned>(&self)
                -> #krate::workflow::Call<S, #krate::workflow::SignalCall>
            where
                Self: #krate::workflow::HasSignal<S>,
            {
                self.0.signal()
            }
        }
    })
}

/// Generates a step's arguments and its method on the flow.
fn step_method(block: &Block, step: &Handler) -> TokenStream {
    let Handler { name, visibility, output, docs, cfgs, .. } = step;
    let (krate, flow, stored) = (&block.krate, block.generated_name("Flow"), step.stored_name(""));
    let (define, fill) = (step.define_struct(krate), step.fill_struct());
    let parameters = step.parameters();
    // The result reaches the undo as JSON, so only this check relates the two types.
    let type_check = undo_of(block, step).and_then(|undo| {
        let taken = &undo.arguments.first()?.ty;
        let given = match undo.options.has("by_key") {
            true => quote!(::core::option::Option<#output>),
            false => quote!(#output),
        };
        Some(quote_spanned!(taken.span()=> #(#cfgs)* const _: fn(#taken) -> #given = |it| it;))
    });
    quote! {
        #define
        #type_check

        #(#cfgs)*
        impl #flow {
            #(#docs)*
            #visibility fn #name(&self, #parameters) -> #krate::workflow::Call<#output> {
                self.0.step(#stored, &#fill)
            }
        }
    }
}

fn undo_of<'a>(block: &'a Block, step: &Handler) -> Option<&'a Handler> {
    block.role("undo").find(|undo| Some(&undo.name) == step.options.undo())
}

/// Generates the statement that adds a step or an undo to the variable `workflow`.
fn registration(block: &Block, step: &Handler, errors: &mut Errors) -> TokenStream {
    let (krate, cfgs, stored) = (&block.krate, &step.cfgs, step.stored_name(""));
    let add = Ident::new(step.role, step.name.span());
    let options = step.options.calls(krate, step, errors);
    let undo = undo_of(block, step).map(|undo| undo.stored_name("")).into_iter();
    let closure = step.closure(krate, &quote!(#krate::workflow::Step), None, None);
    quote! {
        #(#cfgs)*
        let workflow = workflow.#add(
            #krate::workflow::StepOptions::new(#stored) #options #(.undo(#undo))*,
            #closure,
        );
    }
}

/// Generates the workflow's options, and the functions that define and serve it.
fn definition(block: &Block, run: &Handler, errors: &mut Errors) -> TokenStream {
    let Block { krate, ty, .. } = block;
    let (flow, runs) = (block.generated_name("Flow"), block.generated_name("Runs"));
    let (vis, stored) = (block.visibility(), block.stored_name());
    let options = block.options.calls(krate, run, errors);
    let convert = quote!(.map_err(|error| #krate::workflow::FlowError::new(error.message())));
    let closure = run.closure(krate, &quote!(#krate::workflow::Flow), Some(&flow), Some(convert));
    let steps = block.role("step").chain(block.role("undo"));
    let registrations = steps.map(|step| registration(block, step, errors));
    let at_once = block.options.value("at_once").into_iter();
    let version = block.options.value("version").into_iter();
    // Another compiler may give another hash. That is harmless: equal code may differ in version.
    let mut hasher = DefaultHasher::new();
    block.source.hash(&mut hasher);
    let source_hash = hasher.finish().to_string();
    quote! {
        static WORKFLOW_KIND: ::std::sync::LazyLock<#krate::Kind> =
            ::std::sync::LazyLock::new(|| #krate::Kind::new(#stored).workflow() #options);

        impl #runs {
            /// Rehearses the live workflows, runs those that fit on this node, and returns the
            /// handle.
            #vis async fn serve(work: &#krate::Work, workflow: #ty)
                -> ::core::result::Result<Self, #krate::WorkError>
            {
                work.serve_workflow(Self::workflow(workflow)).await?;
                ::core::result::Result::Ok(Self::client(work))
            }

            /// Returns the definition without serving it, for example for a rehearsal.
            #vis fn workflow(workflow: #ty) -> #krate::workflow::Workflow {
                let this = ::std::sync::Arc::new(workflow);
                let workflow = #krate::workflow::Workflow::new(#stored, #closure)
                    .options(|_| ::core::clone::Clone::clone(&*WORKFLOW_KIND))
                    .version(#source_hash)
                    .version(::core::option_env!("CARGO_PKG_VERSION").unwrap_or_default())
                    #(.version(#version))*
                    #(.at_once(#at_once))*;
                #(#registrations)*
                workflow
            }
        }
    }
}

/// Generates the functions that start and find workflows.
fn client(block: &Block, run: &Handler) -> TokenStream {
    let (krate, vis, output) = (&block.krate, block.visibility(), &run.output);
    let (runs, stored) = (block.generated_name("Runs"), block.stored_name());
    let (define, parameters, fill) =
        (run.define_struct(krate), run.parameters(), run.fill_struct());
    let names = run.argument_names();
    // These must not clash with the arguments of `run`.
    let [key, parent] = ["key", "parent"].map(|name| Ident::new(name, Span::mixed_site()));
    let handle = quote!(#krate::workflow::WorkflowHandle);
    let (flow, is_typed) = (block.generated_name("Flow"), block.options.signals().is_some());
    let returned = match is_typed {
        true => quote!(#krate::workflow::TypedHandle<#flow, #output>),
        false => quote!(#handle<#output>),
    };
    let convert = is_typed.then(|| quote!(.map(::core::convert::From::from)));
    let found = quote!(::core::result::Result<#returned, #krate::WorkError>);
    quote! {
        #define

        impl #runs {
            /// Returns a handle that starts workflows for other nodes to run.
            #vis fn client(work: &#krate::Work) -> Self {
                Self(::core::clone::Clone::clone(work))
            }

            /// Starts a workflow, or returns the stored workflow that has the same key.
            #vis async fn start(&self, #key: impl ::core::fmt::Display, #parameters) -> #found {
                let prepared = self.prepare(#key, #(#names),*);
                #handle::start(prepared).await #convert
            }

            /// Prepares a start, to set options or to enqueue it in a transaction.
            #vis fn prepare(&self, #key: impl ::core::fmt::Display, #parameters)
                -> #krate::Enqueue<#output>
            {
                #krate::workflow::keyed(#krate::Enqueue::new(&self.0, &WORKFLOW_KIND, &#fill), #key)
            }

            /// Returns the workflow that was started with this key.
            #vis async fn find(&self, key: impl ::core::fmt::Display) -> #found {
                let key = ::std::string::ToString::to_string(&key);
                #handle::<#output>::find(&self.0, #stored, &key).await #convert
            }

            /// Runs the workflow as a child of another workflow.
            #vis fn child(#parent: &#krate::workflow::Flow, #parameters)
                -> #krate::workflow::Call<#output, #krate::workflow::ChildCall>
            {
                #parent.child(#stored, &#fill).options(&WORKFLOW_KIND)
            }
        }
    }
}
