//! Method routing with type-erased handlers.
//!
//! axum instantiates its service stack once per handler type. Erasing the type first compiles the
//! stack once for all routes, at the cost of one allocation per request.

use std::sync::Arc;

use axum::{
    extract::Request,
    handler::Handler,
    response::Response,
    routing::{MethodFilter, MethodRouter},
};
use futures_util::future::BoxFuture;

use crate::app::App;

type ResponseFuture = BoxFuture<'static, Response>;

/// The handlers of one path, by HTTP method.
#[derive(Default)]
pub(super) struct Methods(MethodRouter<Arc<App>>);

pub(super) fn get<T>(handler: impl Handler<T, Arc<App>>) -> Methods {
    Methods::default().on(MethodFilter::GET, erase(handler))
}

pub(super) fn put<T>(handler: impl Handler<T, Arc<App>>) -> Methods {
    Methods::default().on(MethodFilter::PUT, erase(handler))
}

pub(super) fn post<T>(handler: impl Handler<T, Arc<App>>) -> Methods {
    Methods::default().post(handler)
}

pub(super) fn delete<T>(handler: impl Handler<T, Arc<App>>) -> Methods {
    Methods::default().delete(handler)
}

impl Methods {
    pub(super) fn post<T>(self, handler: impl Handler<T, Arc<App>>) -> Self {
        self.on(MethodFilter::POST, erase(handler))
    }

    pub(super) fn delete<T>(self, handler: impl Handler<T, Arc<App>>) -> Self {
        self.on(MethodFilter::DELETE, erase(handler))
    }

    /// Makes `value` available to these handlers as an `Extension`.
    pub(super) fn with_extension(self, value: impl Clone + Send + Sync + 'static) -> Self {
        Self(self.0.route_layer(axum::Extension(value)))
    }

    pub(super) fn into_router(self) -> MethodRouter<Arc<App>> {
        self.0
    }

    fn on(self, method: MethodFilter, handler: ErasedHandler) -> Self {
        Self(self.0.on::<_, ()>(method, handler))
    }
}

#[derive(Clone)]
struct ErasedHandler(Arc<dyn Fn(Request, Arc<App>) -> ResponseFuture + Send + Sync>);

fn erase<T>(handler: impl Handler<T, Arc<App>>) -> ErasedHandler {
    ErasedHandler(Arc::new(move |request, app| Box::pin(handler.clone().call(request, app))))
}

impl Handler<(), Arc<App>> for ErasedHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, app: Arc<App>) -> ResponseFuture {
        self.0(request, app)
    }
}
