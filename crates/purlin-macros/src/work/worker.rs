//! Generates the code of `#[worker]`.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{Error, Ident};

use super::{
    Block, check_distinct,
    handler::{Handler, allowed_lints},
};
use crate::server::Errors;

/// The methods of the generated handle.
const RESERVED: [&str; 4] = ["work", "client", "worker", "clone"];

pub(super) fn generate(block: &Block, errors: &mut Errors) -> TokenStream {
    let Block { krate, ty, handlers, .. } = block;
    if handlers.is_empty() && errors.0.is_none() {
        errors.add(ty, "a worker needs a method marked `#[job]` or `#[cron(..)]`");
    }
    check_distinct(handlers.iter().map(|job| (job, kind_name(block, job))), errors);
    let (mut items, mut registrations) = (TokenStream::new(), TokenStream::new());
    for job @ Handler { name, .. } in handlers {
        if RESERVED.iter().any(|reserved| name == reserved) {
            errors.add(name, format!("`{name}` is reserved by the generated handle; rename it"));
            continue;
        }
        items.extend(enqueue_method(block, job, errors));
        registrations.extend(errors.record(registration(block, job)));
    }
    let (handle, vis, allow) = (block.generated_name("Jobs"), block.visibility(), allowed_lints());
    let doc = format!("Enqueues the jobs of `{}`.", block.name);
    quote! {
        #[doc = #doc]
        #[derive(Clone, Debug)]
        #allow
        #vis struct #handle(#krate::Work);

        #allow
        const _: () = {
            #items

            impl #handle {
                /// Runs the jobs and cron entries on this node, and returns the handle.
                #vis async fn work(work: &#krate::Work, worker: #ty)
                    -> ::core::result::Result<Self, #krate::WorkError>
                {
                    work.register(Self::worker(worker)).await?;
                    ::core::result::Result::Ok(Self::client(work))
                }

                /// Returns a handle that enqueues jobs for other nodes to run.
                #vis fn client(work: &#krate::Work) -> Self {
                    Self(::core::clone::Clone::clone(work))
                }

                /// Returns the handlers without registering them.
                #vis fn worker(worker: #ty) -> #krate::Worker {
                    let this = ::std::sync::Arc::new(worker);
                    let worker = #krate::Worker::new();
                    #registrations
                    worker
                }
            }
        };
    }
}

fn kind_name(block: &Block, job: &Handler) -> String {
    job.stored_name(&format!("{}.", block.stored_name()))
}

fn kind_static(job: &Handler) -> Ident {
    format_ident!("KIND_{}", job.name)
}

/// Generates the job's options, its arguments, and its method on the handle.
fn enqueue_method(block: &Block, job: &Handler, errors: &mut Errors) -> TokenStream {
    let Handler { name, visibility, output, docs, cfgs, .. } = job;
    let (krate, handle) = (&block.krate, block.generated_name("Jobs"));
    let (kind, stored) = (kind_static(job), kind_name(block, job));
    let queue = block.options.value("queue").into_iter();
    let options = job.options.calls(krate, job, errors);
    let (define, parameters, fill) =
        (job.define_struct(krate), job.parameters(), job.fill_struct());
    quote! {
        #define

        #(#cfgs)*
        static #kind: ::std::sync::LazyLock<#krate::Kind> = ::std::sync::LazyLock::new(|| {
            #krate::Kind::new(#stored) #(.queue(#queue))* #options
        });

        #(#cfgs)*
        impl #handle {
            #(#docs)*
            #visibility fn #name(&self, #parameters) -> #krate::Enqueue<#output> {
                #krate::Enqueue::new(&self.0, &#kind, &#fill)
            }
        }
    }
}

fn registration(block: &Block, job: &Handler) -> syn::Result<TokenStream> {
    let (krate, kind, cfgs) = (&block.krate, kind_static(job), &job.cfgs);
    let closure = job.closure(krate, &quote!(#krate::Job), None, None);
    let queue = match job.options.value("queue").or_else(|| block.options.value("queue")) {
        Some(queue) => quote!(#queue),
        None => quote!(#krate::engine::limits::DEFAULT_QUEUE),
    };
    let at_once = block.options.value("at_once").map(|limit| quote!(.at_once(#queue, #limit)));
    let cron = (job.role == "cron").then(|| cron(block, job)).transpose()?;
    Ok(quote! {
        #(#cfgs)*
        let worker = worker.job(::core::clone::Clone::clone(&*#kind), #closure) #at_once #cron;
    })
}

fn cron(block: &Block, job: &Handler) -> syn::Result<TokenStream> {
    let (krate, name, kind) = (&block.krate, &job.name, kind_name(block, job));
    let Some(schedule) = &job.options.schedule else {
        let message = format!(r#"`{name}` needs a schedule, as in `#[cron("0 7 * * Mon-Fri")]`"#);
        return Err(Error::new(name.span(), message));
    };
    if let Some(argument) = job.argument_names().next() {
        let message = format!("a schedule has no value for `{argument}`; take only `&Job`");
        return Err(Error::new(argument.span(), message));
    }
    if let Err(reason) = super::cron::check(&schedule.value()) {
        return Err(Error::new(schedule.span(), format!("invalid cron expression: {reason}")));
    }
    let missed = match job.options.text("missed").as_deref() {
        None => quote!(),
        Some("skip") => quote!(.missed(#krate::engine::MissedTicks::Skip)),
        Some("once") => quote!(.missed(#krate::engine::MissedTicks::Once)),
        Some("all") => quote!(.missed(#krate::engine::MissedTicks::All)),
        Some(other) => {
            let message = format!(r#"`missed` must be "skip", "once" or "all", not {other:?}"#);
            return Err(Error::new_spanned(job.options.value("missed"), message));
        }
    };
    let zone = job.options.value("zone").into_iter();
    if job.options.has("skip_unfinished") && job.options.has("unique") {
        let message = "`skip_unfinished` sets the unique key of each job: remove `unique`";
        return Err(Error::new(name.span(), message));
    }
    let skip = job.options.has("skip_unfinished").then(|| quote!(.skip_unfinished()));
    Ok(quote!(.cron(#krate::Cron::new(#kind, #schedule, #kind) #(.zone(#zone))* #missed #skip)))
}
