//! The API and console as an axum router, for a service that runs its own HTTP listener.

use std::{
    net::{Ipv4Addr, SocketAddr},
    panic::AssertUnwindSafe,
    sync::Arc,
};

use axum::{
    Router,
    extract::{ConnectInfo, OriginalUri, Request, State},
    http::Method,
    response::Response,
};
use purlin::{Node, config::Loopback};
use purlin_route::Module;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    app::{App, harden_headers},
    config::HttpConfig,
    edge,
    listen::PeerAddr,
    routes, telemetry,
};

/// A node's HTTP API and console, for mounting in your own axum service.
///
/// Use [`serve`](crate::serve()) to give them a port of their own.
///
/// ```no_run
/// use axum::{Router, routing::get};
/// use purlin_server::{Api, HttpConfig, Token};
///
/// # async fn run(node: purlin::Node, secret: &str) -> Result<(), Box<dyn std::error::Error>> {
/// # let stop_requested = std::future::pending::<()>();
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
/// let config = HttpConfig::new(listener.local_addr()?).with_token(Token::new(secret)?);
/// let api = Api::new(node, config);
/// let app = Router::new()
///     .route("/", get(async || "my service"))
///     .nest_service("/purlin", api.router());
/// axum::serve(listener, app)
///     .with_graceful_shutdown(async move {
///         stop_requested.await;
///         api.shutdown();
///     })
///     .await?;
/// # Ok(())
/// # }
/// ```
///
/// # Access
/// Every request needs a token, except for health checks and the console's static files. If you
/// serve with `into_make_service_with_connect_info::<SocketAddr>()`, the client's address is known
/// and [`ApiBuilder::loopback`] applies.
///
/// # Limits
/// Your listener manages the connections, so `connections_max`, `head_within` and `shutdown_within`
/// of [`HttpConfig`] have no effect. Give the `purlin` command the path of the API, as in
/// `--node http://127.0.0.1:8080/purlin`.
#[derive(Debug, Clone)]
pub struct Api {
    routes: Router,
    app: Arc<App>,
    closing: CancellationToken,
    /// Stops the background tasks when the last clone and the last router are dropped.
    _close_on_drop: Arc<DropGuard>,
}

impl Api {
    /// Starts the API for `node`. `config.bind` must be the address of your listener.
    ///
    /// Installs a metrics recorder if the process has none; see [`ApiBuilder::install_recorder`].
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn new(node: Node, config: HttpConfig) -> Self {
        Self::builder(config).start(node)
    }

    /// Returns a builder with the defaults of [`Api::new`].
    pub fn builder(config: HttpConfig) -> ApiBuilder {
        ApiBuilder {
            config,
            loopback: Loopback::Auto,
            installs_recorder: true,
            follows_settings: false,
            has_tls: false,
            modules: AssertUnwindSafe(Module::new()),
        }
    }

    /// Returns the router. Mount it with `nest_service` or `fallback_service`.
    pub fn router(&self) -> Router {
        Router::new().fallback(dispatch).with_state(self.clone())
    }

    /// Ends every event stream with an `end` event and stops the background tasks.
    ///
    /// This happens automatically at [`Node::stop_requested`]. Call it if your service shuts down
    /// before that, or it waits for open streams forever. The node keeps running.
    pub fn shutdown(&self) {
        self.closing.cancel();
    }
}

/// The options of an [`Api`].
#[derive(Debug)]
#[must_use]
pub struct ApiBuilder {
    pub(crate) config: HttpConfig,
    loopback: Loopback,
    installs_recorder: bool,
    pub(crate) follows_settings: bool,
    #[cfg_attr(not(feature = "review"), allow(dead_code, reason = "only the review reads it"))]
    pub(crate) has_tls: bool,
    /// Asserted to keep the builder unwind safe: it only stores the handlers.
    modules: AssertUnwindSafe<Module>,
}

impl ApiBuilder {
    /// Sets whether loopback clients need the token. The default is [`Loopback::Auto`].
    pub fn loopback(mut self, loopback: Loopback) -> Self {
        self.loopback = loopback;
        self
    }

    /// Sets whether to install a Prometheus recorder if the process has none. The default is `true`.
    ///
    /// An existing recorder is never replaced. Without Purlin's recorder, `/metrics` responds with
    /// 501 and the metrics go to your recorder. Those that a scrape would compute are then updated
    /// every 10 seconds.
    pub fn install_recorder(mut self, install: bool) -> Self {
        self.installs_recorder = install;
        self
    }

    /// Also serves the endpoints and console pages of `module`.
    pub fn module(mut self, module: Module) -> Self {
        self.modules.0 = self.modules.0.merge(module);
        self
    }

    /// Starts the API for `node`.
    ///
    /// # Panics
    /// If called outside a tokio runtime, or if an endpoint of a module has the path, the operation
    /// id or a schema name of another. Also if a page or file has the name of another, or if the node
    /// uses Raft and this crate lacks the feature `coordination`.
    #[must_use]
    pub fn start(self, node: Node) -> Api {
        let closing = CancellationToken::new();
        // An open stream would delay the graceful shutdown of the service, and with it the drain.
        let (stop_requested, cancelled) = (node.stop_requested(), closing.clone());
        tokio::spawn(async move {
            cancelled.run_until_cancelled(stop_requested).await;
            cancelled.cancel();
        });
        let (routes, app) = self.spawn(node, &closing, &TaskTracker::new());
        Api { routes, app, _close_on_drop: Arc::new(closing.clone().drop_guard()), closing }
    }

    /// Spawns the background tasks, which run until `closing` is cancelled, and returns the routes.
    pub(crate) fn spawn(
        self,
        node: Node,
        closing: &CancellationToken,
        tasks: &TaskTracker,
    ) -> (Router, Arc<App>) {
        if self.installs_recorder
            && let Err(error) = telemetry::install_metrics()
        {
            tracing::info!(%error, "/metrics is disabled");
        }
        telemetry::describe(&node);
        let local_addr = self.config.bind;
        let app = Arc::new(App::new(node, self.config, local_addr, self.loopback, closing));
        app.host.register_rpcs();
        crate::activity::register_rpc(&app);
        #[cfg(feature = "review")]
        if !self.has_tls {
            purlin_review_front::report_listener(app.context.host(), local_addr, closing.clone());
        }
        tasks.spawn(run_background(Arc::clone(&app)));
        crate::settings_audit::record_reloads(&app);
        if self.follows_settings {
            app.limits.follow(app.host.node().settings());
        }
        let router = routes::router(&app, self.modules.0);
        tasks.spawn(crate::relay::register_rpc(&app, router.clone()));
        #[cfg(feature = "beam")]
        tasks.spawn(crate::beam::serve(&app, router.clone()));
        (router, app)
    }
}

/// Returns the OpenAPI 3.1 document that a node serves at `/openapi.json`, without added modules.
#[must_use]
pub fn openapi_json() -> String {
    routes::description().to_json().to_string()
}

async fn run_background(app: Arc<App>) {
    tokio::select! {
        biased;
        () = app.closing.cancelled() => {}
        () = app.host.track_members(app.context.origins(), || app.gate.leave_loopback()) => {}
        () = app.authenticator.follow() => {}
        () = maintain_metrics(&app) => {}
        () = Box::pin(crate::cut_off::end_streams(&app)) => {}
    }
}

async fn maintain_metrics(app: &App) {
    loop {
        crate::activity::record(app);
        tokio::time::sleep(telemetry::UPKEEP).await;
        match app.recorder {
            Ok(recorder) => recorder.run_upkeep(),
            // Scrapes of another recorder do not pass through this crate.
            Err(_) => app.host.measure(&app.resource_usage()),
        }
    }
}

/// Passes a request from the enclosing service to the routes.
async fn dispatch(State(api): State<Api>, mut request: Request) -> Response {
    // Remove the enclosing router's path parameters, which would be added to those of our routes.
    let outer = std::mem::take(request.extensions_mut());
    if request.method() == Method::GET
        && request.uri().path() == "/"
        && let Some(OriginalUri(uri)) = outer.get()
        && let Some(mount) = uri.path().rsplit('/').next().filter(|last| !last.is_empty())
    {
        // Without a final slash, a browser resolves relative URLs against the parent path.
        let mut page = api.app.console().page(&format!("./{mount}/"));
        harden_headers(page.headers_mut());
        return page;
    }
    // A client with an unknown address counts as remote, so it needs the token.
    let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let peer = outer.get::<ConnectInfo<SocketAddr>>().map_or(unknown, |info| info.0);
    request.extensions_mut().insert(PeerAddr(peer));
    if let Some(uri) = edge::restore_dots(request.uri()) {
        *request.uri_mut() = uri;
    }
    edge::handle(api.routes, request).await
}
