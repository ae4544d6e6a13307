//! Pairs endpoints with their handlers, and lists the console pages that use them.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use futures_util::future::BoxFuture;
use purlin_endpoint::{
    Declaration, Endpoint,
    openapi::{Content, Document, Schema},
};

use crate::{Context, File, Group, Handler, Page};

/// A handler without its type. axum's service stack is then compiled once for all endpoints.
pub type ErasedHandler<S> = Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>;

/// Adds an operation or a schema to the OpenAPI document.
pub type Describe = fn(&mut Document);

/// Endpoints with their handlers, whose state is `S`, and pages of the console.
#[must_use]
#[non_exhaustive]
pub struct Module<S = Context> {
    #[doc(hidden)]
    pub handlers: Vec<(&'static Declaration, ErasedHandler<S>)>,
    #[doc(hidden)]
    pub descriptions: Vec<Describe>,
    #[doc(hidden)]
    pub pages: Vec<Page>,
    #[doc(hidden)]
    pub files: Vec<File>,
}

impl<S: 'static> Module<S> {
    /// Creates a module without endpoints.
    pub fn new() -> Self {
        Self {
            handlers: Vec::new(),
            descriptions: Vec::new(),
            pages: Vec::new(),
            files: Vec::new(),
        }
    }

    /// Serves the endpoint `E` with `handler`, which must return the response that `E` declares.
    pub fn serve<E, Args>(mut self, handler: impl Handler<E::Response, Args, S>) -> Self
    where
        E: Endpoint<Body: Content, Response: Content>,
    {
        let erased = move |request, state| handler.handle(request, state);
        self.handlers.push((E::DECLARATION, Arc::new(erased)));
        self.descriptions.push(Document::add::<E>);
        self
    }

    /// Adds a link to the console's navigation, and to its search. It shows the element with the
    /// class `page` and the id `page-NAME`, which one of the module's [files](Self::files) holds.
    pub fn page(
        mut self,
        group: Group,
        name: &'static str,
        title: &'static str,
        summary: &'static str,
    ) -> Self {
        self.pages.push(Page { group, name, title, summary });
        self
    }

    /// Adds [`console_files!`](crate::console_files) to the console. It inserts each `.html` file into
    /// its page, applies each `.css` file, and runs each `.js` file as a module.
    ///
    /// Everybody can read these files, without a token. Scripts fetch their data from endpoints.
    pub fn files(mut self, files: &[File]) -> Self {
        self.files.extend(files);
        self
    }

    /// Adds the endpoints and pages of `other`.
    pub fn merge(mut self, other: Self) -> Self {
        self.handlers.extend(other.handlers);
        self.descriptions.extend(other.descriptions);
        self.pages.extend(other.pages);
        self.files.extend(other.files);
        self
    }

    /// Describes a type that no declaration names, such as a second kind of event of a stream.
    pub fn with_schema<T: Schema>(mut self) -> Self {
        self.descriptions.push(Document::add_schema::<T>);
        self
    }

    /// Gives `value` to the handlers that were added so far, as an `axum::Extension`.
    pub fn with_extension(self, value: impl Clone + Send + Sync + 'static) -> Self {
        self.adapt(move |request, state| {
            request.extensions_mut().insert(value.clone());
            state
        })
    }

    /// Runs `before` ahead of each handler. It returns the handler's state.
    #[doc(hidden)]
    pub fn adapt<T>(
        self,
        before: impl Fn(&mut Request, T) -> S + Clone + Send + Sync + 'static,
    ) -> Module<T> {
        let handlers = self.handlers.into_iter().map(|(endpoint, handler)| {
            let before = before.clone();
            let adapted = move |mut request: Request, state: T| {
                let state = before(&mut request, state);
                handler(request, state)
            };
            (endpoint, Arc::new(adapted) as ErasedHandler<T>)
        });
        Module {
            handlers: handlers.collect(),
            descriptions: self.descriptions,
            pages: self.pages,
            files: self.files,
        }
    }
}

impl Module {
    /// Lets the handlers of a front run in a module whose state contains their context.
    #[doc(hidden)]
    pub fn within<S: AsRef<Context>>(self) -> Module<S> {
        self.adapt(|_, state: S| state.as_ref().clone())
    }
}

impl<S: 'static> Default for Module<S> {
    fn default() -> Self {
        Self::new()
    }
}

impl<S> std::fmt::Debug for Module<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.handlers.iter().map(|(endpoint, _)| endpoint.id)).finish()
    }
}
