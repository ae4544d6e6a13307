//! An axum service that embeds a node, mounts its console, and stops in the right order.
//!
//! `cargo run -p examples --bin http_service -- 127.0.0.1:3000`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{error::Error, net::SocketAddr};

use axum::{Router, extract::State, http::StatusCode, routing::post};
use purlin::prelude::*;
use purlin_server::{Api, HttpConfig};

async fn visit(State(node): State<Node>) -> (StatusCode, String) {
    match node.crdt().add("visits", 1) {
        Ok(count) => (StatusCode::OK, format!("visit {count}\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let bind = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let listener = tokio::net::TcpListener::bind(bind).await?;
    let address = listener.local_addr()?;
    let node = Node::builder().name("web").dev(&DevAuthority::new()?).start().await?;

    let api = Api::new(node.clone(), HttpConfig::new(address));
    let app = Router::new()
        .route("/visits", post(visit))
        .with_state(node.clone())
        .nest_service("/purlin", api.router());
    println!("console at http://{address}/purlin/");

    // The API needs the client's address to recognise loopback clients.
    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    let server = axum::serve(listener, app).with_graceful_shutdown(node.stop_requested());
    node.serve_until_signal(server).await?;
    println!("stopped");
    Ok(())
}
