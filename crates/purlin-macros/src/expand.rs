//! Generates the code for a `#[server]` block.

use proc_macro2::{Ident, Literal, TokenStream};
use quote::{format_ident, quote};
use syn::{Path, PathArguments, Type, ext::IdentExt as _};

use crate::{
    call_options::CallOptions,
    method::{Arg, Method, Role, replace_self},
    server::{InvalidBlock, Server, call_site},
};

pub(crate) fn expand(server: &Server) -> TokenStream {
    let block = &server.block;
    let messages = server.messages().map(|method| message(server, method));
    let lifecycle = lifecycle(server);
    let remote = remote(server);
    let handle = handle(server);
    quote! {
        #block
        #(#messages)*
        #lifecycle
        #remote
        #handle
    }
}

/// Emits the error and, where possible, a stub `Server` impl that prevents follow-up errors.
pub(crate) fn refused(krate: &Path, refused: &InvalidBlock) -> TokenStream {
    let (error, block) = (refused.error.to_compile_error(), &refused.block);
    if !refused.could_be_server {
        return error;
    }
    let ty = &block.self_ty;
    quote! {
        #error
        #block
        impl #krate::Server for #ty {
            const KIND: &'static str = "";
            type Args = ();
            async fn init(
                (): (),
                _: &mut #krate::Context<Self>,
            ) -> ::core::result::Result<Self, #krate::ExitReason> {
                ::core::unreachable!("the `#[server]` block has compile errors")
            }
        }
    }
}

fn message_name(server: &Server, method: &Method) -> Ident {
    format_ident!("{}{}", server.name, method.camel(), span = method.name.span())
}

/// Generates the call to the user's method, awaited if it is async.
fn invoke(server: &Server, method: &Method, subject: &TokenStream) -> TokenStream {
    let (ty, name) = (&server.ty, &method.name);
    let receiver = (!matches!(method.role, Role::Init)).then(|| quote!(self,));
    let args = method.args.iter().map(|arg| match arg {
        Arg::Value { name, .. } => quote!(#name),
        Arg::Context => quote!(__ctx),
        Arg::CallbackInput => subject.clone(),
    });
    let wait = method.is_async.then(|| quote!(.await));
    quote!(<#ty>::#name(#receiver #(#args),*) #wait)
}

fn message(server: &Server, method: &Method) -> TokenStream {
    let krate = &server.options.krate;
    let (ty, cfgs, visibility) = (&server.ty, &method.cfgs, &server.visibility);
    let name = message_name(server, method);
    let wire_name = format!("{}.{}", server.kind(), method.name);
    let names: Vec<_> = method.values().map(|(name, _)| name).collect();
    let types: Vec<_> = method.values().map(|(_, ty)| replace_self(ty, &server.ty)).collect();
    let field_docs = names.iter().map(|field| format!("The argument `{field}`."));
    let doc = format!("The message behind `{}::{}`.", server.name, method.name);
    let reply = method.output.as_ref().map_or_else(
        || quote!(()),
        |output| {
            let output = replace_self(output, &server.ty);
            quote!(#output)
        },
    );
    let serde = (!server.options.local).then(|| {
        let path = quote!(#krate::__private::serde).to_string().replace(' ', "");
        quote! {
            #[derive(#krate::__private::serde::Serialize, #krate::__private::serde::Deserialize)]
            #[serde(crate = #path)]
        }
    });
    let handled = invoke(server, method, &TokenStream::new());
    let now = (!method.is_async).then(|| {
        quote! {
            #[allow(clippy::unit_arg, reason = "the same code is generated for every method")]
            fn handle_now(
                &mut self,
                __message: #name,
                __ctx: &mut #krate::Context<Self>,
            ) -> ::core::result::Result<#reply, #name> {
                let _ = &__ctx;
                let #name { #(#names),* } = __message;
                ::core::result::Result::Ok(#handled)
            }
        }
    });
    let guard_policy = guard_policy(server, method);
    let debug_name = Literal::string(&name.to_string());
    quote! {
        #(#cfgs)*
        #[doc = #doc]
        #[allow(
            private_interfaces, unreachable_pub, dead_code, clippy::unsafe_derive_deserialize,
            reason = "a message is as visible as the most visible method, used or not"
        )]
        #serde
        #visibility struct #name {
            #(
                #[doc = #field_docs]
                pub #names: #types,
            )*
        }

        #(#cfgs)*
        impl ::core::fmt::Debug for #name {
            fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
                f.write_str(#debug_name)
            }
        }

        #(#cfgs)*
        impl #krate::Message for #name {
            type Reply = #reply;
            const NAME: &'static str = #wire_name;
            #guard_policy

            fn bytes(&self) -> usize {
                #[allow(unused_imports, reason = "which of them is used depends on the fields")]
                use #krate::__private::{HeapOfBytes as _, HeapOfItems as _, HeapUnknown as _};
                ::core::mem::size_of::<Self>()
                    #(+ (&&#krate::__private::Heap(&self.#names)).heap_bytes())*
            }
        }

        #(#cfgs)*
        impl #krate::Handle<#name> for #ty {
            #[allow(
                clippy::unused_async, clippy::used_underscore_binding, clippy::semicolon_if_nothing_returned,
                reason = "the same code is generated for every method"
            )]
            async fn handle(
                &mut self,
                __message: #name,
                __ctx: &mut #krate::Context<Self>,
            ) -> #reply {
                let _ = &__ctx;
                let #name { #(#names),* } = __message;
                #handled
            }

            #now
        }
    }
}

fn guard_policy(server: &Server, method: &Method) -> Option<TokenStream> {
    let Role::Call(CallOptions { guard: Some(policy), .. }) = &method.role else { return None };
    let krate = &server.options.krate;
    Some(quote! {
        const GUARD_POLICY: ::core::option::Option<fn() -> #krate::guard::Policy> =
            ::core::option::Option::Some(|| #policy);
    })
}

fn args_type(server: &Server, init: &Method) -> TokenStream {
    let types: Vec<_> = init.values().map(|(_, ty)| replace_self(ty, &server.ty)).collect();
    match &types[..] {
        [one] => quote!(#one),
        types => quote!((#(#types),*)),
    }
}

fn args_pattern(init: &Method) -> TokenStream {
    let names: Vec<_> = init.values().map(|(name, _)| name).collect();
    match &names[..] {
        [one] => quote!(#one),
        names => quote!((#(#names),*)),
    }
}

/// Whether a type is written as a `Result`.
fn is_result(ty: &Type) -> bool {
    let Type::Path(path) = ty else { return false };
    path.path.segments.last().is_some_and(|last| {
        last.ident == "Result" && matches!(last.arguments, PathArguments::AngleBracketed(_))
    })
}

fn lifecycle(server: &Server) -> TokenStream {
    let krate = &server.options.krate;
    let ty = &server.ty;
    let kind = server.kind();
    let init = server.role(Role::Init).next().expect("checked: there is one init");
    let (args, pattern) = (args_type(server, init), args_pattern(init));
    let state = invoke(server, init, &TokenStream::new());
    let state = if init.output.as_ref().is_some_and(is_result) {
        quote!(#state.map_err(#krate::IntoExitReason::into_exit_reason)?)
    } else {
        state
    };
    let timers = server.methods.iter().filter_map(|method| match method.role {
        Role::Timer(Some(every)) => {
            let (cfgs, key) = (&method.cfgs, method.name.to_string());
            let millis =
                u64::try_from(every.as_millis()).expect("parsed from a u64 of milliseconds");
            Some(quote! {
                #(#cfgs)*
                __ctx.timer_every(#key, ::core::time::Duration::from_millis(#millis));
            })
        }
        _ => None,
    });
    let info = info(server);
    let terminate = server.role(Role::Terminate).next().map(|method| {
        let ended = invoke(server, method, &quote!(__reason));
        quote! {
            async fn terminate(
                &mut self,
                __reason: &#krate::ExitReason,
                __ctx: &mut #krate::Context<Self>,
            ) {
                let _ = (&__reason, &__ctx);
                #ended;
            }
        }
    });
    let summary = server.role(Role::Summary).next().map(|method| {
        let call = invoke(server, method, &TokenStream::new());
        quote! {
            fn summary(&self) -> ::std::string::String {
                #call
            }
        }
    });
    quote! {
        #[allow(
            clippy::unused_async, clippy::used_underscore_binding, clippy::unused_unit,
            reason = "the same code is generated for every block"
        )]
        impl #krate::Server for #ty {
            const KIND: &'static str = #kind;
            type Args = #args;

            async fn init(
                #pattern: Self::Args,
                __ctx: &mut #krate::Context<Self>,
            ) -> ::core::result::Result<Self, #krate::ExitReason> {
                let __server = #state;
                #(#timers)*
                ::core::result::Result::Ok(__server)
            }

            #info
            #terminate
            #summary
        }
    }
}

fn info(server: &Server) -> Option<TokenStream> {
    let krate = &server.options.krate;
    let timers: Vec<_> = server
        .methods
        .iter()
        .filter(|method| matches!(method.role, Role::Timer(_)))
        .map(|method| {
            let (cfgs, key) = (&method.cfgs, method.name.to_string());
            let fired = invoke(server, method, &TokenStream::new());
            quote!(#(#cfgs)* #krate::Info::Timer(#key) => { #fired; })
        })
        .collect();
    let info_handler = server.role(Role::Info).next();
    if timers.is_empty() && info_handler.is_none() {
        return None;
    }
    let rest = info_handler.map_or_else(
        || quote!(__other => ::core::mem::drop(__other),),
        |method| {
            let info_handler = invoke(server, method, &quote!(__other));
            quote!(__other => { #info_handler; })
        },
    );
    Some(quote! {
        async fn info(&mut self, __info: #krate::Info, __ctx: &mut #krate::Context<Self>) {
            let _ = &__ctx;
            match __info {
                #(#timers)*
                #rest
            }
        }
    })
}

fn remote(server: &Server) -> Option<TokenStream> {
    if server.options.local {
        return None;
    }
    let krate = &server.options.krate;
    let ty = &server.ty;
    let arms = server.messages().map(|method| {
        let (cfgs, name) = (&method.cfgs, message_name(server, method));
        quote! {
            #(#cfgs)*
            <#name as #krate::Message>::KIND => __inbound.decode::<Self, #name>(__payload),
        }
    });
    let (names, selections): (Vec<_>, Vec<_>) = (server.messages())
        .map(|method| {
            let (cfgs, message) = (&method.cfgs, message_name(server, method));
            let name = method.name.unraw().to_string();
            let selected = quote!(::core::result::Result::Ok(__visitor.visit::<#message>()));
            (quote!(#(#cfgs)* #name), quote!(#(#cfgs)* #name => #selected,))
        })
        .unzip();
    Some(quote! {
        impl #krate::RemoteServer for #ty {
            const METHODS: &'static [&'static str] = &[#(#names),*];

            fn select<__V: #krate::__private::MessageVisitor<Self>>(
                __method: &str,
                __visitor: __V,
            ) -> ::core::result::Result<__V::Output, __V> {
                match __method {
                    #(#selections)*
                    _ => ::core::result::Result::Err(__visitor),
                }
            }

            fn receive(
                __kind: #krate::MessageKind,
                __payload: &[u8],
                __inbound: #krate::Inbound,
            ) -> ::core::result::Result<#krate::Envelope<Self>, #krate::Undelivered> {
                let _ = __payload;
                match __kind {
                    #(#arms)*
                    _ => ::core::result::Result::Err(__inbound.unknown::<Self>(__kind)),
                }
            }
        }
    })
}

fn handle(server: &Server) -> TokenStream {
    let krate = &server.options.krate;
    let (ty, visibility) = (&server.ty, &server.visibility);
    let name = server
        .options
        .handle
        .clone()
        .unwrap_or_else(|| format_ident!("{}Handle", server.name, span = call_site()));
    let (address, spawn) = if server.options.local {
        (quote!(#krate::ProcessRef<#ty>), quote!(spawn))
    } else {
        (quote!(#krate::Address<#ty>), quote!(spawn_remote))
    };
    let doc = if server.options.local {
        format!("A handle to a `{}` process on this node. Cheap to clone.", server.name)
    } else {
        format!("A handle to a `{}` process, on this node or another. Cheap to clone.", server.name)
    };
    let init = server.role(Role::Init).next().expect("checked: there is one init");
    let names: Vec<_> = init.values().map(|(name, _)| name).collect();
    let types: Vec<_> = init.values().map(|(_, ty)| replace_self(ty, &server.ty)).collect();
    let pattern = args_pattern(init);
    let methods = server.messages().map(|method| handle_method(server, method));
    let (with_guard, no_guard) = (with_guard(server), quote!(::core::option::Option::None));
    let from_remote = (!server.options.local).then(|| {
        quote! {
            impl ::core::convert::From<#krate::Address<#ty>> for #name {
                fn from(address: #krate::Address<#ty>) -> Self {
                    Self { address, within: #krate::CALL_WITHIN, guard: #no_guard }
                }
            }

            impl ::core::convert::From<#krate::RemoteRef<#ty>> for #name {
                fn from(process: #krate::RemoteRef<#ty>) -> Self {
                    Self { address: process.into(), within: #krate::CALL_WITHIN, guard: #no_guard }
                }
            }
        }
    });
    quote! {
        #[doc = #doc]
        #[allow(
            private_interfaces, private_bounds, unreachable_pub, dead_code, unnameable_types,
            reason = "a handle is as visible as its most visible method, used or not"
        )]
        #visibility struct #name {
            address: #address,
            within: ::core::time::Duration,
            guard: ::core::option::Option<#krate::guard::Guard>,
        }

        impl ::core::clone::Clone for #name {
            fn clone(&self) -> Self {
                self.within(self.within)
            }
        }

        impl ::core::fmt::Debug for #name {
            fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
                ::core::fmt::Debug::fmt(&self.address, f)
            }
        }

        impl ::core::convert::From<#krate::ProcessRef<#ty>> for #name {
            fn from(process: #krate::ProcessRef<#ty>) -> Self {
                Self { address: process.into(), within: #krate::CALL_WITHIN, guard: #no_guard }
            }
        }

        #from_remote

        #[allow(
            private_interfaces, unreachable_pub, dead_code, clippy::too_many_arguments,
            reason = "a handle has a method for every message, used or not"
        )]
        impl #name {
            /// Starts the process on this node and waits for its `init`.
            ///
            /// # Errors
            /// `SpawnError`; no process is left behind then.
            #visibility async fn spawn(
                __processes: &#krate::Processes,
                #(#names: #types,)*
            ) -> ::core::result::Result<Self, #krate::SpawnError> {
                Self::spawn_with(__processes, ::core::default::Default::default(), #(#names),*).await
            }

            /// Starts the process on this node with `options`, such as a name, and waits for its
            /// `init`.
            ///
            /// # Errors
            /// `SpawnError`; no process is left behind then.
            #visibility async fn spawn_with(
                __processes: &#krate::Processes,
                __options: #krate::SpawnOptions,
                #(#names: #types,)*
            ) -> ::core::result::Result<Self, #krate::SpawnError> {
                let __process = __processes.#spawn::<#ty>(#pattern, __options).await?;
                ::core::result::Result::Ok(::core::convert::From::from(__process))
            }

            /// The same handle with another deadline for calls; the default is 5 s.
            #[must_use]
            #visibility fn within(&self, within: ::core::time::Duration) -> Self {
                Self { address: self.address.clone(), within, guard: self.guard.clone() }
            }

            /// The process behind the handle, for links, monitors and the trait form.
            #[must_use]
            #visibility fn address(&self) -> &#address {
                &self.address
            }

            /// The identity of the process behind the handle.
            #[must_use]
            #visibility fn pid(&self) -> &#krate::Pid {
                self.address.pid()
            }

            #with_guard
            #(#methods)*
        }
    }
}

/// Generates the handle's `with_guard`, unless the server has a message with that name.
fn with_guard(server: &Server) -> Option<TokenStream> {
    let (krate, visibility) = (&server.options.krate, &server.visibility);
    server.messages().all(|method| method.name != "with_guard").then(|| {
        quote! {
            /// The same handle, with its calls under the policy of `guard`. Casts are not guarded.
            #[must_use]
            #visibility fn with_guard(&self, guard: &#krate::guard::Guard) -> Self {
                let guard = ::core::option::Option::Some(guard.clone());
                Self { address: self.address.clone(), within: self.within, guard }
            }
        }
    })
}

/// Generates the body of a handle's call. The guarded path is boxed to keep the future small.
fn send_call(server: &Server, method: &Method, options: &CallOptions) -> TokenStream {
    let (krate, message) = (&server.options.krate, message_name(server, method));
    let names: Vec<_> = method.values().map(|(name, _)| name).collect();
    let (guard, clones) = if options.is_idempotent {
        // Require `Clone`, because the option would have no effect without it.
        let clones = quote!(#(#names: ::core::clone::Clone::clone(&__message.#names)),*);
        (quote!(&__guard.idempotent()), clones)
    } else {
        let field = quote!(#krate::__private::Field);
        (quote!(__guard), quote!(#(#names: (&#field(&__message.#names)).clone_field()?),*))
    };
    quote! {
        #[allow(unused_imports, reason = "which of them is used depends on the fields")]
        use #krate::__private::{CloneField as _, UncloneableField as _};
        let ::core::option::Option::Some(__guard) = &self.guard else {
            return self.address.call_within(#message { #(#names),* }, self.within).await;
        };
        ::std::boxed::Box::pin(#krate::__private::call_guarded(
            #guard,
            self.within,
            #message { #(#names),* },
            |__message| ::core::option::Option::Some(#message { #clones }),
            |__message, __within| self.address.call_within(__message, __within),
        ))
        .await
    }
}

fn handle_method(server: &Server, method: &Method) -> TokenStream {
    let krate = &server.options.krate;
    let (name, cfgs, docs, visibility) =
        (&method.name, &method.cfgs, &method.docs, &method.visibility);
    let message = message_name(server, method);
    let names: Vec<_> = method.values().map(|(name, _)| name).collect();
    let types: Vec<_> = method.values().map(|(_, ty)| replace_self(ty, &server.ty)).collect();
    let default_doc = docs.is_empty().then(|| {
        let doc = format!("Runs `{}::{name}` in the process.", server.name);
        quote!(#[doc = #doc])
    });
    let (output, errors, send) = if let Role::Call(options) = &method.role {
        let reply = method.output.as_ref().map_or_else(
            || quote!(()),
            |output| {
                let output = replace_self(output, &server.ty);
                quote!(#output)
            },
        );
        (
            quote!(::core::result::Result<#reply, #krate::CallError>),
            "`CallError`, which reports whether the process may have acted.",
            send_call(server, method, options),
        )
    } else {
        (
            quote!(::core::result::Result<(), #krate::CastError>),
            "`CastError`; nothing was sent then.",
            quote!(self.address.cast(#message { #(#names),* }).await),
        )
    };
    quote! {
        #(#cfgs)*
        #(#docs)*
        #default_doc
        ///
        /// # Errors
        #[doc = #errors]
        #visibility async fn #name(&self, #(#names: #types),*) -> #output {
            #send
        }
    }
}
